/** @file Traffic: the busiest prefixes and clients, slow requests, and watchers. */
import { LIVE_MS, useQuery } from "../lib/api.js";
import * as format from "../lib/format.js";
import { html, useMemo } from "../lib/html.js";
import { choice, go, here, keyFrom, keyParam } from "../lib/route.js";
import { Breakdown, Stages } from "../parts/charts.js";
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
  Select,
  Table,
  Time,
} from "../parts/ui.js";

const VIEWS = { prefixes: "Prefixes", clients: "Clients", slow: "Slow requests", watchers: "Watchers" };
const WINDOWS = { "10s": "10 s", "1m": "1 min", "1h": "1 hour", "1d": "1 day" };
const UNFILTERED = { client: null, name: null, prefix: null, prefix64: null };
const NOTHING = { slow: "No slow requests", watchers: "No watchers" };

const byteRate = (n) => `${format.bytes(n)}/s`;
const RATES = [
  { field: "writes", title: "Writes", show: format.rate, look: "number" },
  { field: "reads", title: "Reads", show: format.rate, look: "number" },
  { field: "bytes_in", title: "Received", show: byteRate, look: "number minor" },
  { field: "bytes_out", title: "Sent", show: byteRate, look: "number minor" },
  { field: "errors", title: "Errors", show: format.rate, look: "number minor" },
];

/** The page `#/traffic`. */
export function Traffic({ params }) {
  const { member, sort, client } = params;
  const view = choice(params.view, VIEWS);
  const period = choice(params.window, WINDOWS);
  const request = { view, window: period, member, sort, client, prefix: keyFrom(params, "prefix") };
  const query = useQuery("traffic", request, { everyMs: LIVE_MS, keep: true });
  // Update the name only together with the rows, which lag behind the address while a new request is loading.
  const name = useMemo(() => params.name ?? params.prefix ?? "one prefix", [query.body]);
  const members = [["", "All members"], ...(query.data?.members ?? []).map(({ id, name }) => [id, name])];
  return html`
    <${Heading} title="Traffic" text="Who is using the cluster, and how long their requests take.">
      <${Choices} label="Period" name="window" value=${period} options=${WINDOWS} />
      <${Select} label="Member" value=${member ?? ""} options=${members} onChange=${(id) => go(here({ member: id || null }))} />
      <${PauseButton} />
    <//>
    <${Loaded} query=${query}>
      ${(data) => html`
        ${data.members.map(({ name, error }) => error && html`<${Notice}>These figures don't include ${name}. ${error}<//>`)}
        <div class="card tiles">
          ${RATES.map(
            ({ field, title, show }) => html`
            <div class="tile"><small>${title}</small><b>${show(data.total.rate[field])}</b></div>`,
          )}
        </div>
        <${Choices} look="tabs" label="Views" name="view" value=${view} options=${VIEWS} reset=${UNFILTERED} />
        <${Rows} data=${data} request=${query.body} name=${name} />
        ${["write", "read"].map((kind) => html`<${Latency} kind=${kind} latency=${data.latency} />`)}`}
    <//>`;
}

const parts = (stages) => stages.map(({ label, ms }) => [label, ms]);

function Latency({ kind, latency }) {
  const rows = latency
    .filter((row) => row.kind === kind)
    .map((row) => ({ name: row.member, parts: parts(row.stages) }));
  return rows.length > 0 && html`<${Card} title="Mean ${kind} latency by stage"><${Stages} rows=${rows} /><//>`;
}

function clientCell({ client }) {
  if (!client) return "Others";
  const href = here({ ...UNFILTERED, view: "prefixes", client: client.id, name: client.label });
  return html`<a class="name" href=${href}>${client.label}</a><small>${client.agent}</small>`;
}

function topClientCell(row) {
  if (!row.writer) return clientCell(row);
  const { name, writes, sampled } = row.writer;
  const share = `${name}: ${Math.round((100 * writes) / sampled)} % of ${format.plural(sampled, "sampled write")}`;
  return html`${clientCell(row)}<p>${share}</p>`;
}

function prefixCell({ name, prefix }) {
  const href = prefix?.b64 ? here({ ...UNFILTERED, view: "clients", ...keyParam("prefix", prefix) }) : null;
  return name ? html`<${Link} class="mono name" href=${href}>${name}<//>` : format.UNKNOWN;
}

const requestCell = ({ count, method, range, error, stages, ms }) => html`
  <p>${count > 1 && `${format.count(count)} × `}<strong>${method}</strong> <code>${range}</code></p>
  <small>${error}</small>
  <${Breakdown} parts=${parts(stages)} total=${ms} show=${format.latency} look="thin" />`;

const RATE_COLUMNS = RATES.map(({ field, title, show, look }) => {
  const cell = ({ rate }) => (rate[field] ? show(rate[field]) : html`<span class="muted">0</span>`);
  return { title, look, sort: field, cell };
});

const COLUMNS = {
  prefixes: [
    { title: "Prefix", look: "wide", cell: prefixCell },
    { title: "Top client", look: "wide", cell: topClientCell },
    ...RATE_COLUMNS,
  ],
  clients: [
    { title: "Client", look: "wide", cell: clientCell },
    { title: "Top prefix", look: "wide", cell: prefixCell },
    ...RATE_COLUMNS,
  ],
  slow: [
    { title: "Request", look: "wide", cell: requestCell },
    { title: "Client", look: "author", cell: clientCell },
    {
      title: "Last seen",
      look: "tight",
      cell: (row) => html`<${Time} ms=${row.time} /><small>on ${row.member}</small>`,
    },
    {
      title: "Response",
      look: "number",
      cell: (row) =>
        html`${format.bytes(row.bytes_out)}<small>${row.keys != null && format.plural(row.keys, "key")}</small>`,
    },
    numeric("Slowest", "ms", format.latency),
  ],
  watchers: [
    { title: "Range", look: "wide", cell: (row) => html`<code>${row.range}</code>` },
    { title: "Client", look: "wide", cell: clientCell },
    { title: "Member", look: "minor", cell: (row) => row.member },
    numeric("Watchers", "count", format.count),
    numeric("Revisions behind", "behind", format.count),
    numeric("Queued events", "waiting", format.count),
  ],
};

/**
 * The table for a response. Its columns follow the request that produced the data, which may lag behind the address.
 */
function Rows({ data, request: { view, sort, client, prefix }, name }) {
  const rows = data.others ? [...data.rows, { name: "Others", ...data.others }] : data.rows;
  const period = !NOTHING[view] && `Rates are averages since ${format.clock(data.since)}.`;
  const nothing = html`<${Empty} icon="traffic" title=${NOTHING[view] ?? "No requests in this period"} />`;
  return html`
    <${Card} title=${(client && `Prefixes of ${name}`) || (prefix && `Clients of ${name}`)}
      tools=${html`<a data-key="Escape" href=${here(UNFILTERED)}>Show all</a>`} foot=${[period, data.note].filter(Boolean).join(" ")}>
      <${Table} columns=${COLUMNS[view]} rows=${rows} sort=${sort} empty=${nothing} />
    <//>`;
}
