/** @file Space: the contents of the data file, and the steps that would free some of it. */
import { LIVE_MS, useQuery } from "../lib/api.js";
import { csvLine, download } from "../lib/export.js";
import * as format from "../lib/format.js";
import { html } from "../lib/html.js";
import { choice, here, prefixLink } from "../lib/route.js";
import { app } from "../lib/state.js";
import { Bar, Breakdown } from "../parts/charts.js";
import { Icon } from "../parts/icon.js";
import {
  Card,
  Choices,
  Empty,
  Heading,
  Link,
  Loaded,
  Notice,
  numeric,
  PauseButton,
  Table,
  Time,
  useFolded,
} from "../parts/ui.js";
import { KeyName } from "../parts/value.js";

const GROUPS = { prefix: "Prefix", kind: "Kind", namespace: "Namespace" };
const LIMIT_MODES = { enforce: "Refuses", warn: "Only warns", reserve: "Refuses new objects" };
const CSV_FIELDS = ["name", "keys", "bytes", "old_revisions", "old_bytes", "total", "growth_hour", "growth_day"];

/** The page `#/space`. */
export function Space({ params }) {
  const request = { by: choice(params.by, GROUPS), open: params.open, sort: params.sort ?? "total" };
  const query = useQuery("space", request, { everyMs: LIVE_MS, keep: true });
  const counting = ({ progress }) => html`
    <${Empty} icon="space" title="Counting the keys…"><p>${format.percent(progress ?? 0)} done.</p><//>`;
  const counted = (data) => html`
    ${data.restricted && html`<${Notice}>This page counts only the keys that you may read.<//>`}
    ${data.file && html`<${DataFile} ...${data} />`}
    ${data.file && html`<${Limits} />`}
    <${Groups} data=${data} ...${query.body} />
    <div class="halves">
      <${Ranking} title="Largest keys" rows=${data.largest} column=${numeric("Size", "bytes", format.bytes)} />
      <${Ranking} title="Keys with the most revisions" rows=${data.most_revised}
        column=${numeric("Revisions", "revisions", format.count)} />
    </div>`;
  return html`
    <${Heading} title="Space" text="What is taking up space in the data file on ${app.session.member.name}."><${PauseButton} /><//>
    <${Loaded} query=${query}>${(data) => (data.counted_at ? counted(data) : counting(data))}<//>`;
}

function DataFile({ file: { quota, size, live, old, overhead, free }, advice }) {
  const fullInMs = useQuery("overview", {}, { everyMs: 6 * LIVE_MS }).data?.space?.full_in_ms;
  const used = live + old + overhead;
  const parts = Object.entries({ "Live data": live, "Old revisions": old, Overhead: overhead, "Free pages": free });
  return html`
    <${Card} foot=${advice.join(" ")}>
      <div class="padded stack">
        <p class="amount">
          <b>${format.bytes(used)}</b>
          <span class="muted">in use${quota && `, ${format.percent(used / quota)} of the quota of ${format.bytes(quota)}`}</span>
          ${fullInMs > 0 && html`<strong class="end">Full in about ${format.seconds(fullInMs / 1000)} at this rate</strong>`}
        </p>
        <${Breakdown} parts=${parts} total=${Math.max(size, quota)} show=${format.bytes} look="thick" />
      </div>
    <//>`;
}

function Limits() {
  const { rows: all = [], advice = [] } = useQuery("limits", {}, { everyMs: LIVE_MS }).data ?? {};
  const [rows, unfold] = useFolded(all);
  const outOf = (used, max, show) => (max === null ? show(used) : `${show(used)} of ${show(max)}`);
  const name = (row) => html`<code>${row.prefix}</code><${Bar} values=${[Math.min(row.used, 1)]} total=${1} look="thin" />`;
  const refused = (row) =>
    row.refusals > 0 &&
    html`${format.count(row.refusals)}<small>${row.refused_client}, ${format.seconds(row.refused_seconds_ago)} ago</small>`;
  const columns = [
    { title: "Prefix", look: "wide", cell: name },
    numeric("Used", "used", format.percent),
    { title: "Keys", look: "number minor", cell: (row) => outOf(row.keys, row.keys_max, format.count) },
    { title: "Size", look: "number minor", cell: (row) => outOf(row.bytes, row.bytes_max, format.bytes) },
    { title: "When full", look: "minor", cell: (row) => LIMIT_MODES[row.mode] },
    { title: "Writes over the limit", look: "author", cell: refused },
  ];
  return (
    all.length + advice.length > 0 &&
    html`<${Card} title="Limits" foot=${html`${advice.join(" ")}${unfold}`}>
      <${Table} columns=${columns} rows=${rows} id=${(row) => row.mode + row.prefix} />
    <//>`
  );
}

function Groups({ data, by, open, sort }) {
  const all = [...data.rows, data.others].filter(Boolean);
  const [rows, unfold] = useFolded(all);
  const largest = Math.max(...all.map((row) => row.total));
  const sortable = (title, field, show, look = "number minor") => numeric(title, field, show, { sort: field, look });
  const name = (row) => html`
    <${Link} class="entry name" href=${row.open ? here({ open: row.open }) : prefixLink(row.prefix)}>
      <code>${row.name}</code>${row.open && html`<${Icon} name="right" />`}
    <//>
    <${Bar} values=${[row.bytes, row.old_bytes]} total=${largest} look="thin" />`;
  const lastWrite = ({ last_write: last }) => html`<${Time} ms=${last?.time} ago /><small>${last?.by}</small>`;
  const columns = [
    { title: GROUPS[by], look: "wide", cell: name },
    sortable("Total", "total", format.bytes, "number"),
    sortable("Keys", "keys", format.count, "number"),
    sortable("Live", "bytes", format.bytes),
    sortable("Old", "old_bytes", format.bytes),
    sortable("Last hour", "growth_hour", format.growth),
    data.day_since !== data.hour_since && sortable("Last day", "growth_day", format.growth),
    { title: "Last write", look: "author minor", cell: lastWrite },
  ];
  const save = () =>
    download("space.csv", [CSV_FIELDS, ...all.map((row) => CSV_FIELDS.map((field) => row[field]))].map(csvLine));
  const tools = html`
    ${open && html`<a class="button" data-key="Escape" href=${here({ open: null })}><${Icon} name="left" />Top level</a>`}
    ${data.kubernetes && html`<${Choices} label="Group by" name="by" value=${by} options=${GROUPS} reset=${{ open: null }} />`}
    <button onClick=${save}><${Icon} name="download" />Export</button>`;
  const growth = data.day_since ? ` Growth has been tracked since ${format.clock(data.day_since)}.` : "";
  return html`
    <${Card} title="By ${by}" tools=${tools} foot=${html`Counted at ${format.clock(data.counted_at)}.${growth}${unfold}`}>
      <${Table} columns=${columns} rows=${rows} sort=${sort} id=${(row) => row.name}
        empty=${html`<${Empty} title="No keys" />`} />
    <//>`;
}

function Ranking({ title, rows: all, column }) {
  const [rows, unfold] = useFolded(all);
  const columns = [{ title: "Key", cell: ({ key }) => html`<${KeyName} name=${key} />` }, column];
  return (
    rows.length > 0 && html`<${Card} title=${title} foot=${unfold}><${Table} columns=${columns} rows=${rows} /><//>`
  );
}
