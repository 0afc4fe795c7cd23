/**
 * @file Builds and parses addresses. The view is stored after the `#`, so that key names never end up in the log of a
 * server or a proxy.
 */

/** @typedef {{text?: string, b64?: string}} Key In a response, `text` has escapes and `b64` is exact. */

/** The current view: `#/cluster/1f?period=1d` has the page `cluster`, the item `1f` and one parameter. */
export function route() {
  const [, path, query] = location.hash.match(/^#?\/?([^?]*)\??(.*)$/);
  const [page, item] = path.split("/");
  return { path, page, item, params: Object.fromEntries(new URLSearchParams(query)) };
}

/** The address of a view. Parameters that are null or undefined are left out. */
export function link(path, params = {}) {
  const query = new URLSearchParams(Object.entries(params).filter(([, value]) => value != null)).toString();
  return `#/${path}${query && "?"}${query.replaceAll("%2F", "/")}`;
}

/** The address of the current view with some other parameters. */
export const here = (params) => link(route().path, { ...route().params, ...params });

/** Opens an address. */
export const go = (address) => location.assign(address);

/** The URL parameter for a key: `name` if the key's display text is exact, or else `name64` with the key in base64. */
export function keyParam(name, key) {
  if (!key.b64) return { [name]: key.text };
  const bytes = atob(key.b64.replaceAll("-", "+").replaceAll("_", "/"));
  const text = new TextDecoder().decode(Uint8Array.from(bytes, (byte) => byte.charCodeAt(0)));
  return text === key.text ? { [name]: text } : { [`${name}64`]: key.b64 };
}

/** The reverse of `keyParam`. Returns undefined if the parameter is absent. */
export function keyFrom(params, name) {
  if (params[`${name}64`]) return { b64: params[`${name}64`] };
  return name in params ? { text: params[name] } : undefined;
}

/** A parameter that holds a revision or another positive integer, or else undefined. */
export const numberFrom = (text) => (/^[1-9]\d{0,14}$/.test(text) ? Number(text) : undefined);

/** Validates a parameter that must be one of the keys of `options`. The first key is the default. */
export const choice = (text, options) => (Object.hasOwn(options, text) ? text : Object.keys(options)[0]);

/** The address of a key. */
export const keyLink = (key, params) => link("key", { ...keyParam("k", key), ...params });

/** The address of the keys with a prefix, or null if the prefix is null. */
export const prefixLink = (prefix, params) => prefix && link("keys", { ...keyParam("prefix", prefix), ...params });

/** A URL that a member has advertised, or null unless it uses HTTP or HTTPS. */
export const webLink = (url) => (/^https?:\/\//.test(url) ? url : null);
