/** @file Keys: the folders of the store, and the search in names and values. */
import { usePages } from "../lib/api.js";
import * as format from "../lib/format.js";
import { html, useLayoutEffect, useState } from "../lib/html.js";
import { go, here, keyFrom, keyLink, keyParam, link, numberFrom, prefixLink } from "../lib/route.js";
import { app } from "../lib/state.js";
import { EditDialog } from "../parts/edit.js";
import { Icon } from "../parts/icon.js";
import {
  Card,
  Command,
  Empty,
  Field,
  Form,
  Heading,
  Link,
  Loaded,
  More,
  Notice,
  Select,
  Table,
  Time,
} from "../parts/ui.js";
import { Path } from "../parts/value.js";

const SCOPES = Object.entries({ "": "In names", values: "In values" });
const SEPARATORS = Object.entries({ "/": "Folders by /", ":": "Folders by :", ".": "Folders by .", "": "Flat list" });
const MATCHES_PER_STEP = 50;
const SKIPPED_FOLDERS_MAX = 4;

/** The page `#/keys`. */
export function Keys({ params }) {
  const prefix = keyFrom(params, "prefix");
  const revision = numberFrom(params.rev);
  const [isCreating, setCreating] = useState(false);
  return html`
    <${Heading} title="Keys" text="Browse and search everything in the store.">
      <a class="button" href=${link("watch", prefix && keyParam("prefix", prefix))}><${Icon} name="watch" />Watch</a>
      ${app.editing && html`<button class="primary" onClick=${() => setCreating(true)}>New key</button>`}
    <//>
    <${Form} class="row" role="search" onSubmit=${({ q, rev }) => go(here({ q: q || null, rev: rev || null }))}>
      <${Field} class="grow" name="q" value=${params.q} label="Search ${prefix?.text || "keys"} (* matches anything)" />
      <${Select} label="Search in" value=${params.in ?? ""} options=${SCOPES}
        onChange=${(scope) => go(here({ in: scope || null }))} />
      <${Field} class="short" name="rev" value=${params.rev} label="At revision" inputmode="numeric" pattern="[0-9]*" />
      <button>Search</button>
    <//>
    ${
      revision &&
      html`
      <${Notice}><p>These are the keys at revision ${revision}. <a href=${here({ rev: null })}>Show the current keys</a></p><//>`
    }
    <${params.q ? Matches : Folder} prefix=${prefix} revision=${revision} params=${params} />
    ${isCreating && html`<${EditDialog} prefix=${prefix?.text} onClose=${() => setCreating(false)} />`}`;
}

function Folder({ prefix, revision, params: { sep, rev } }) {
  // If the address has no prefix, skip down through folders that contain nothing but one other folder.
  const [skipped, setSkipped] = useState([]);
  const pages = usePages("keys", { prefix: prefix ?? skipped.at(-1), separator: sep, revision });
  const rows = pages.data?.rows;
  const only = !prefix && skipped.length < SKIPPED_FOLDERS_MAX && rows?.length === 1 && rows[0].count && rows[0].key;
  useLayoutEffect(() => void (only?.b64 && setSkipped([...skipped, only])), [only]);
  useLayoutEffect(() => setSkipped([]), [sep, revision]);
  const foot = ({ count, restricted, revision }) => html`
    ${format.plural(count, "key")}${restricted && " that you may read"} at revision ${revision}<${More} pages=${pages} />`;
  return html`
    <${Card} foot=${rows?.length > 0 && foot(pages.data)}>
      <header>
        <${Path} path=${pages.data?.path ?? []} params=${{ sep, rev }} up=${-2} />
        <div class="end">
          <${Select} label="Grouping" value=${sep ?? "/"} options=${SEPARATORS} onChange=${(sep) => go(here({ sep }))} />
        </div>
      </header>
      <${Loaded} query=${pages}>
        ${(data) => (rows.length ? html`<${Rows} rows=${rows} sep=${sep} rev=${rev} />` : html`<${NoKeys} ...${data} />`)}
      <//>
    <//>`;
}

function NoKeys({ restricted, path }) {
  if (restricted) return html`<${Empty} icon="lock" title="There are no keys here that you may read" />`;
  if (path.length)
    return html`<${Empty} icon="folder" title="No key has this prefix">
    <p>If its keys were deleted by mistake, <code>mainstay undo PREFIX --prefix</code> brings them back.</p>
  <//>`;
  return html`
    <${Empty} icon="keys" title="No keys yet">
      <p>Write your first key from a terminal:</p>
      <${Command} text="${app.session.ctl} put greeting hello" />
    <//>`;
}

function Matches({ prefix, revision, params }) {
  const request = { query: params.q, prefix, revision, values: params.in === "values" };
  const pages = usePages("search", request, { rowsMin: MATCHES_PER_STEP });
  const tools = html`
    ${prefix && html`<a class="button" href=${here({ prefix: null, prefix64: null })}>Search everywhere</a>`}
    <a class="button" data-key="Escape" href=${here({ q: null })}>${pages.busy ? "Cancel" : "Clear"}</a>`;
  const foot = ({ searched, count }) => html`
    Searched ${format.count(searched)} of ${format.plural(count, "key")}<${More} pages=${pages} text="Search further" />`;
  const nothing = html`
    <${Empty} icon="search" title=${pages.busy ? "Searching…" : "Nothing found"}>
      <p>${request.values ? "Masked values are never searched." : "Try a shorter part of the name, or search in values."}</p>
      ${!request.values && html`<p>If this is the full name of a deleted key, you can restore it from <a href=${link("key", { k: params.q, tab: "history" })}>its history</a>.</p>`}
    <//>`;
  return html`
    <${Loaded} query=${pages}>
      ${(data) => html`
        <${Card} title=${format.plural(data.rows.length, "result")} hint=${prefix?.text && `in ${prefix.text}`} tools=${tools}
          foot=${foot(data)}>
          ${data.rows.length ? html`<${Rows} rows=${data.rows} rev=${params.rev} />` : nothing}
        <//>`}
    <//>`;
}

function Rows({ rows, sep, rev }) {
  const has = (field) => rows.some((row) => row[field] != null);
  const name = ({ key, name, count, leased, excerpt }) => html`
    <${Link} class="entry name" href=${count == null ? keyLink(key, { rev }) : prefixLink(key, { sep, rev })}>
      <${Icon} name=${count == null ? "file" : "folder"} />
      <code>${name || key.text}</code>
      ${leased && html`<span class="badge">Lease</span>`}
    <//>
    ${excerpt && html`<small class="mono">${excerpt}</small>`}`;
  const value = (row) => row.value && html`<code class="preview">${row.value}</code>`;
  const changed = (row) => (row.count == null ? html`<${Time} ms=${row.changed_ms} ago />` : null);
  const columns = [
    { title: "Name", look: has("value") && !has("excerpt") ? "wide third" : "wide", cell: name },
    has("value") && !has("excerpt") && { title: "Value", look: "wide", cell: value },
    has("title") && { title: "Object", look: "minor muted", cell: (row) => row.title },
    has("changed_ms") && { title: "Changed", look: "number muted", cell: changed },
    has("revision") && { title: "Revision", look: "number minor muted", cell: (row) => row.revision },
    {
      title: "Size",
      look: "number",
      cell: (row) => (row.count == null ? format.bytes(row.bytes) : format.plural(row.count, "key")),
    },
  ];
  return html`<${Table} columns=${columns} rows=${rows} />`;
}
