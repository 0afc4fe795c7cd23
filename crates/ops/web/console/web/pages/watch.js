/** @file Watch: changes as they happen. Each request continues at the revision where the last response ended. */
import { call, poll } from "../lib/api.js";
import { download } from "../lib/export.js";
import * as format from "../lib/format.js";
import { html, useLayoutEffect, useRef, useState } from "../lib/html.js";
import { go, here, keyFrom, numberFrom } from "../lib/route.js";
import { app, now } from "../lib/state.js";
import { Icon } from "../parts/icon.js";
import { Card, Empty, Field, Form, Heading, Loaded, Notice, PauseButton, Select, Table, Time } from "../parts/ui.js";
import { author, Change, CHANGES, KeyName } from "../parts/value.js";

const POLL_MS = 500;
const KEPT_EVENTS_MAX = 2000;
const SHOWN_EVENTS_MAX = 200;
const COUNTED_PREFIXES_MAX = 20;

/** The page `#/watch`. */
export function Watch({ params }) {
  const prefix = keyFrom(params, "prefix");
  const start = numberFrom(params.from);
  const submit = ({ prefix, from }) => go(here({ prefix: prefix || null, prefix64: null, from: from || null }));
  return html`
    <${Heading} title="Watch" text="Changes as they happen, newest first." />
    <${Form} class="row" onSubmit=${submit}>
      <${Field} class="grow" name="prefix" value=${params.prefix}
        label=${params.prefix64 ? "Watching a prefix that is not plain text" : "Prefix (empty for all keys)"} />
      <${Field} class="short" name="from" value=${params.from} label="From revision" inputmode="numeric" pattern="[0-9]*" />
      <button>Watch</button>
    <//>
    <${Feed} key=${start} range=${{ prefix }} start=${start} params=${params} />`;
}

/** Adds a response of `watch` to a feed. */
function extend(feed, { events, omitted, gap }) {
  const counts = new Map(feed.omitted);
  let { total } = feed;
  for (const { prefix, count } of omitted) {
    const name = counts.has(prefix) || counts.size < COUNTED_PREFIXES_MAX ? prefix : "Others";
    counts.set(name, (counts.get(name) ?? 0) + count);
    total += count;
  }
  return {
    since: feed.since,
    total: total + events.length,
    events: [...events.toReversed(), ...feed.events].slice(0, KEPT_EVENTS_MAX),
    omitted: [...counts].sort(([, a], [, b]) => b - a),
    gap: gap ?? feed.gap,
  };
}

/** Follows a range for as long as the component exists, even while live updates are paused. */
function useFeed(range, start) {
  const [query, setQuery] = useState({});
  useLayoutEffect(() => {
    let from = start;
    let feed = { since: now(), total: 0, events: [], omitted: [] };
    async function load(request) {
      try {
        let response;
        do {
          response = await call("watch", { ...range, from }, request);
          if (request.signal.aborted) return;
          from = response.next;
          feed = extend(feed, response);
          setQuery({ data: feed, at: now() });
        } while (response.more && !document.hidden);
      } catch (error) {
        if (!request.signal.aborted) setQuery((last) => ({ ...last, error }));
      }
    }
    return poll(load, { everyMs: POLL_MS, pausable: false });
  }, []);
  return query;
}

function subject({ key, kind, older, revision, summary }) {
  const params = kind === "update" && older ? { tab: "compare", from: older, to: revision } : { rev: revision };
  return html`<${KeyName} name=${key} params=${params} /><small>${summary}</small>`;
}

const COLUMNS = [
  { title: "Time", look: "tight muted", cell: ({ origin }) => html`<${Time} ms=${origin.time} />` },
  { title: "Event", look: "tight", cell: ({ kind }) => html`<${Change} kind=${kind} />` },
  { title: "Key", look: "wide", cell: subject },
  { title: "By", look: "author minor", cell: ({ origin }) => author(origin) || format.UNKNOWN },
  { title: "Size", look: "number minor", cell: (event) => format.bytes(event.bytes) },
  { title: "Revision", look: "number minor muted", cell: (event) => event.revision },
];
const OMITTED_COLUMNS = [
  { title: "Prefix", cell: ([prefix]) => html`<code>${prefix}</code>` },
  { title: "Events", look: "number", cell: ([, count]) => format.count(count) },
];

/** The events of `range`, which has a `key` or a `prefix`, from the revision `start` or from now. */
export function Feed({ range, start, params: { filter = "", kind = "" } }) {
  const query = useFeed(range, start);
  const shown = useRef();
  if (!app.paused || !shown.current) shown.current = query.data;
  function content(latest) {
    const { events, total, omitted, gap, since } = shown.current;
    const rows = events.filter((event) => event.key.text.includes(filter) && (!kind || event.kind === kind));
    const save = () =>
      download(
        "events.jsonl",
        rows.toReversed().map((event) => JSON.stringify(event)),
      );
    const tools = html`
      ${
        !range.key &&
        html`
        <${Form} onSubmit=${({ filter }) => go(here({ filter: filter || null }))}>
          <${Field} name="filter" label="Filter by name" value=${filter} />
        <//>`
      }
      <${Select} label="Kind of event" value=${kind} options=${Object.entries({ "": "All events", ...CHANGES })}
        onChange=${(kind) => go(here({ kind: kind || null }))} />
      <${PauseButton} />
      <button disabled=${!rows.length} onClick=${save}><${Icon} name="download" />Export</button>`;
    const begin = start ? `revision ${start}` : format.clock(since);
    const foot =
      rows.length > SHOWN_EVENTS_MAX &&
      `Showing the newest ${SHOWN_EVENTS_MAX} events. The export contains ${format.count(rows.length)}.`;
    const nothing = html`
      <${Empty} icon="watch" title=${total ? "No event matches the filter" : "No changes yet"}><p>Watching since ${begin}.</p><//>`;
    return html`
      ${gap && html`<${Notice} tone="warning">Revisions ${gap.from} to ${gap.to} are missing because a compaction has removed them.<//>`}
      ${
        omitted.length > 0 &&
        html`
        <${Card} title="Too many to list" hint="These events were only counted. Watch a longer prefix to see them.">
          <${Table} columns=${OMITTED_COLUMNS} rows=${omitted} />
        <//>`
      }
      <${Card} title=${format.plural(total, "event")} tools=${tools} foot=${foot}
        hint=${app.paused ? `${format.count(latest.total - total)} new` : `since ${begin}`}>
        <${Table} columns=${COLUMNS} rows=${rows.slice(0, SHOWN_EVENTS_MAX)} id=${(event) => event} empty=${nothing} />
      <//>`;
  }
  return html`<${Loaded} query=${query}>${content}<//>`;
}
