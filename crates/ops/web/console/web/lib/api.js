/** @file Calls to the member's API, and hooks that keep their results fresh. Hidden tabs don't poll. */
import { useLayoutEffect, useRef, useState } from "./html.js";
import { app, now, signals, update } from "./state.js";

/** @typedef {{kind: string, message: string, detail: string}} Failure */
/** @typedef {{data?: any, error?: Failure, at?: number}} Query The last good data, their time, and the last error. */

const TIMEOUT_MS = 15_000;

/** The usual interval of live data. */
export const LIVE_MS = 5000;

/**
 * Sends one request. A request that is `idle` does not extend the session.
 * @param {string} name
 * @param {object} body
 * @param {{signal?: AbortSignal, idle?: boolean}} options
 * @throws {Failure} Its kind is `offline` if the member did not answer.
 */
export async function call(name, body = {}, { signal, idle } = {}) {
  const { editing, session } = app;
  const headers = { "Content-Type": "application/json", "X-Mainstay-Console": "1" };
  if (idle) headers["X-Mainstay-Idle"] = "1";
  if (editing) headers["X-Mainstay-Editing"] = editing.token;
  signal = AbortSignal.any([AbortSignal.timeout(TIMEOUT_MS), signal].filter(Boolean));
  let response, result;
  try {
    response = await fetch(`api/${name}`, { method: "POST", headers, body: JSON.stringify(body), signal });
    result = await response.json();
  } catch {
    // Fall through. The code below handles both a lost connection and a proxy's error page.
  }
  if (result && response.ok) return result;
  const detail = response ? `HTTP status ${response.status}` : "";
  const failure = result?.error ?? { kind: "offline", message: "The member is not responding.", detail };
  if (failure.kind === "read-only" && editing) update({ editing: null });
  if (failure.kind === "sign-in" && session?.signed_in) {
    update({ session: { ...session, signed_in: false }, editing: null, toast: null });
  }
  throw failure;
}

/**
 * Runs a task now, on every refresh, and `everyMs` after each run. Starting a new run aborts the previous one.
 * @param {(options: {signal: AbortSignal, idle: boolean}) => Promise<void>} task It must not throw.
 * @param {{everyMs?: number, pausable?: boolean, wakeOn?: string}} options The signal `wakeOn` ends the wait between runs.
 * @returns {() => void} Stops it.
 */
export function poll(task, { everyMs = 0, pausable = true, wakeOn } = {}) {
  let timer, running;
  const cancel = () => {
    clearTimeout(timer);
    timer = null;
    running?.abort();
  };
  const tick = () => {
    if (document.hidden || (pausable && app.paused)) timer = setTimeout(tick, 500);
    else run(true);
  };
  async function run(idle) {
    cancel();
    running = new AbortController();
    const { signal } = running;
    await task({ signal, idle });
    if (everyMs && !signal.aborted) timer = setTimeout(tick, everyMs);
  }
  const restart = () => run(false);
  const wake = () => timer && run(true);
  signals.addEventListener("refresh", restart);
  if (wakeOn) signals.addEventListener(wakeOn, wake);
  restart();
  return () => {
    cancel();
    signals.removeEventListener("refresh", restart);
    if (wakeOn) signals.removeEventListener(wakeOn, wake);
  };
}

/**
 * Calls the API and returns the result. With `keep`, the old data stays visible while a changed `body` is loading.
 * @param {{everyMs?: number, pausable?: boolean, wakeOn?: string, keep?: boolean}} options
 * @returns {Query & {body?: object}} `body` is the request that produced the data.
 */
export function useQuery(name, body = {}, options = {}) {
  const id = name + JSON.stringify(body);
  const [state, setState] = useState({});
  async function load(request) {
    try {
      const data = await call(name, body, request);
      if (request.signal.aborted) return;
      setState({ id, body, data, at: now() });
      if (data.verdict) signals.dispatchEvent(new Event("verdict"));
    } catch (error) {
      if (request.signal.aborted) return;
      setState((last) => (last.id === id && error.kind !== "denied" ? { ...last, error } : { id, error }));
    }
  }
  useLayoutEffect(() => poll(load, options), [id]);
  return state.id === id || options.keep ? state : {};
}

/**
 * Calls an API whose `rows` come in pages. Each load follows the cursor until it has at least `rowsMin` new rows.
 * @param {{cursorField?: string, rowsMin?: number}} options
 * @returns {Query & {busy?: boolean, more?: () => void}}
 */
export function usePages(name, body, { cursorField = "cursor", rowsMin = 1 } = {}) {
  const id = name + JSON.stringify(body);
  const [state, setState] = useState({});
  async function load(request, data) {
    const goal = (data?.rows.length ?? 0) + rowsMin;
    const show = (fields) => request.signal.aborted || setState({ id, data, at: now(), ...fields });
    try {
      do {
        if (data) show({ busy: true });
        const page = await call(name, { ...body, [cursorField]: data?.cursor }, request);
        const searched = (data?.searched ?? 0) + (page.searched ?? 0);
        data = { ...page, searched, rows: [...(data?.rows ?? []), ...page.rows] };
      } while (data.cursor && data.rows.length < goal);
      show({ more: () => load(request, data) });
    } catch (error) {
      show({ error });
    }
  }
  useLayoutEffect(() => poll(load), [id]);
  return state.id === id ? state : {};
}

/**
 * Runs one action of the user at a time, and keeps its error.
 * @returns {{run: (action: () => Promise<void>) => Promise<void>, error: Failure | null}}
 */
export function useAction() {
  const busy = useRef(false);
  const [error, setError] = useState(null);
  async function run(action) {
    if (busy.current) return;
    busy.current = true;
    setError(null);
    await action().catch(setError);
    busy.current = false;
  }
  return { run, error };
}
