/** @file Cluster: the members, their latency, the recent past and the settings. */
import { LIVE_MS, useQuery } from "../lib/api.js";
import * as format from "../lib/format.js";
import { html } from "../lib/html.js";
import { choice, go, here, numberFrom, webLink } from "../lib/route.js";
import { app } from "../lib/state.js";
import { Charts, SERIES, Stages } from "../parts/charts.js";
import { Events, latencies, Members, MemberState, reportNote } from "../parts/members.js";
import { Card, Choices, Empty, Facts, Fold, Heading, Loaded, Select, Status, Table } from "../parts/ui.js";

const PERIODS = { "1h": "1 hour", "1d": "1 day", "14d": "14 days" };
const CHARTS = ["writes", "errors", "write_p99_ms", "wal_sync_p99_ms", "reads", "used_bytes", "memory_bytes"];
const KINDS = [
  "election",
  "connection",
  "membership",
  "alarm",
  "compaction",
  "snapshot",
  "version",
  "start",
  "console",
];
const EVENTS_PER_PAGE = 15;
const TABLE_ROWS_MAX = 60;

/** The page `#/cluster`, and `#/cluster/ID` for one member. */
export function Cluster({ item, params }) {
  const query = useQuery("cluster", {}, { everyMs: LIVE_MS });
  if (item) {
    return html`
      <nav class="path" aria-label="Back"><a href="#/cluster" data-key="Escape">← All members</a></nav>
      <${Loaded} query=${query}>${({ members }) => html`<${Member} member=${members.find(({ id }) => id === item)} />`}<//>`;
  }
  const foot = ({ term, last_backup_ms: ms }) => html`
    <p>Cluster ${app.session.cluster_id} · Term ${term} · <a href="#/backups">${ms ? `Last backup ${format.age(ms)} ago` : "No backup recorded"}</a></p>`;
  return html`
    <${Heading} title="Cluster" text="The state of each member, with recent load and events." />
    <${Loaded} query=${query}>
      ${(data) => html`
        <${Card} title="Members" hint=${data.verdict.detail} foot=${foot(data)}>
          <${Members} members=${data.members} />
        <//>
        ${data.journal && html`<${Journal} ...${data.journal} />`}
        <${History} period=${choice(params.period, PERIODS)} markMs=${numberFrom(params.at)} />
        <${Timeline} params=${params} />
        <${Latency} members=${data.members} verdict=${data.latency_verdict} />
        ${data.settings.length > 0 && html`<${Settings} settings=${data.settings} />`}`}
    <//>`;
}

function Journal({ url, schema, needs_standby, log_bytes, problem, database }) {
  const facts = {
    URL: html`<code>${url}</code>`,
    Schema: html`<code>${schema}</code>`,
    Durability: needs_standby ? "The primary and a standby" : "The primary alone",
    "Log since the last snapshot": format.bytes(log_bytes),
    ...(database && {
      Primary: `${database.host}, PostgreSQL ${database.version}, ${database.is_encrypted ? "with" : "without"} TLS`,
      Standbys: database.standbys.join(", ") || "None",
      Snapshots: format.count(database.snapshots),
      "Size of the tables": format.bytes(database.table_bytes),
    }),
    ...(problem && { Problem: format.capital(problem) }),
  };
  return html`<${Card} title="Journal"><${Facts} facts=${facts} /><//>`;
}

function Latency({ members, verdict }) {
  const measured = members.filter(({ stages }) => stages?.some(({ ms }) => ms > 0));
  const rows = measured.map(({ name, stages }) => ({ name, parts: stages.map(({ name, ms }) => [name, ms]) }));
  if (!rows.length) return null;
  return html`<${Card} title="Mean write latency by stage" hint=${verdict}><${Stages} rows=${rows} /><//>`;
}

function History({ period, markMs }) {
  const query = useQuery("charts", { period }, { everyMs: period === "1h" ? LIVE_MS : 6 * LIVE_MS, keep: true });
  const missing = query.data?.members.filter(({ series }) => !series).map(({ name }) => name) ?? [];
  const reason = app.session.has_journal
    ? "The members of a journal show their charts only in their own consoles."
    : `There is no data from ${missing.join(", ")}. A member sends none if it is down, runs etcd, or has its console turned off.`;
  const foot = `Vertical lines mark events, such as elections. Point at a line to read its event. ${missing.length ? reason : ""}`;
  const charts = (data) =>
    data.at_ms.length < 2
      ? html`<${Empty} title="Not enough data for charts yet"><p>Each member adds a point every ${format.seconds(data.step_ms / 1000)}.</p><//>`
      : html`<div><${Charts} data=${data} names=${CHARTS} markMs=${markMs} /><${Fold} summary="Show as a table"><${Points} ...${data} /><//></div>`;
  return html`
    <${Card} title="Load by member" foot=${foot}
      tools=${html`<${Choices} label="Period" name="period" value=${period} options=${PERIODS} />`}>
      <${Loaded} query=${query}>${charts}<//>
    <//>`;
}

/** A sample of the points in the charts, for people who can't use a pointer or see the lines. */
function Points({ at_ms: times, members }) {
  const measured = members.filter(({ series }) => series);
  const stride = Math.ceil((times.length * measured.length) / TABLE_ROWS_MAX);
  const sample = [...times.keys()].reverse().filter((_, at) => at % stride === 0);
  const columns = [
    { title: "Time", look: "tight", cell: ({ at }) => format.clock(times[at]) },
    { title: "Member", cell: ({ name }) => name },
    ...Object.entries(SERIES).map(([name, { title, show }]) => ({
      title,
      look: "number",
      cell: ({ at, series }) => show(series[name][at]),
    })),
  ];
  return html`<${Table} columns=${columns} rows=${sample.flatMap((at) => measured.map((member) => ({ at, ...member })))} />`;
}

function Timeline({ params: { kind, before } }) {
  const request = { kind, before: numberFrom(before), limit: EVENTS_PER_PAGE };
  const query = useQuery("events", request, { everyMs: LIVE_MS, keep: true });
  const options = [["", "All kinds"], ...KINDS.map((name) => [name, format.capital(name)])];
  const tools = html`
    ${before && html`<a class="button" href=${here({ before: null })}>Newest</a>`}
    ${query.data?.more && html`<a class="button" href=${here({ before: query.data.events.at(-1).id })}>Older</a>`}
    <${Select} label="Kind of event" value=${kind ?? ""} options=${options}
      onChange=${(kind) => go(here({ kind: kind || null, before: null }))} />`;
  const foot =
    query.data && `Recorded since ${format.clock(query.data.since_ms)}. Choose a time to mark it in the charts.`;
  return html`
    <${Card} title="Events" tools=${tools} foot=${foot}>
      <${Loaded} query=${query}>
        ${({ events }) => html`<${Events} events=${events} href=${(event) => here({ at: event.at_ms })} />`}
      <//>
    <//>`;
}

function Settings({ settings }) {
  const differing = settings.filter(({ differs }) => differs);
  const equal = settings.filter(({ differs }) => !differs);
  const each = ({ member, value }) => html`<div><span class="muted">${member}</span> <code>${value}</code></div>`;
  const name = ({ name, differs }) =>
    html`<div class="row"><code>${name}</code>${differs && html`<${Status} tone="warning">Differs<//>`}</div>`;
  const columns = [
    { title: "Setting", look: "half", cell: name },
    {
      title: "Value",
      cell: ({ differs, values }) => (differs ? values.map(each) : html`<code>${values[0]?.value}</code>`),
    },
  ];
  return html`
    <${Card} title="Settings">
      ${differing.length > 0 && html`<${Table} columns=${columns} rows=${differing} />`}
      <${Fold} summary="${format.plural(equal.length, "setting")} shared by all members">
        <${Table} columns=${columns} rows=${equal} />
      <//>
    <//>`;
}

function Member({ member }) {
  if (!member) return html`<${Heading} title="No such member" text="It may have been removed from the cluster." />`;
  const urls = (list) => list.map((url) => html`<div><code>${url}</code></div>`);
  const address = !member.is_self && webLink(member.console_url);
  const identity = {
    State: html`<${MemberState} member=${member} />`,
    Role: member.role && format.capital(member.role),
    ID: html`<code>${member.id}</code>`,
    "etcd version": member.version,
    "Mainstay version": member.mainstay_version,
    Started: member.started_ms && `${format.age(member.started_ms)} ago`,
    "Client URLs": urls(member.client_urls),
    ...(!app.session.has_journal && { "Peer URLs": urls(member.peer_urls) }),
    "Certificate expires": member.certificate_expires_ms && format.date(member.certificate_expires_ms),
  };
  const figures = {
    "Entries behind the leader": format.count(member.behind),
    ...Object.fromEntries(latencies().map(([title, field]) => [title, format.latency(member[field])])),
    "Data file commit, p99": format.latency(member.commit_p99_ms),
    "Space in use": format.bytes(member.used_bytes),
    "Data file": format.bytes(member.file_bytes),
    Quota: format.bytes(member.quota_bytes),
    Memory: format.bytes(member.memory_bytes),
  };
  return html`
    <${Heading} title=${member.name || member.id}>${address && html`<a class="button" href=${address}>Open its console</a>`}<//>
    <div class="halves">
      <${Card} title="Member"><${Facts} facts=${identity} /><//>
      <${Card} title="Figures" hint=${reportNote(member)}><${Facts} facts=${figures} /><//>
    </div>
    <${Latency} members=${[member]} />`;
}
