/** @file The members and the events of the cluster, for Overview and Cluster. */
import * as format from "../lib/format.js";
import { html } from "../lib/html.js";
import { link } from "../lib/route.js";
import { app } from "../lib/state.js";
import { Empty, Link, Mark, numeric, Status, Table, Time } from "./ui.js";

/** Whether a member is up, and since when it is not. */
export function MemberState({ member: { state, down_since_ms: since } }) {
  if (state === "up") return html`<${Status} tone="ok">Up<//>`;
  if (state === "unstarted") return html`<${Status} tone="note">Not started<//>`;
  if (state === "unknown") return html`<${Status} tone="note">Unknown<//>`;
  return html`<${Status} tone="critical"><span>Down${since && html` since <${Time} ms=${since} />`}</span><//>`;
}

/** Says why the figures of a member are old or missing. Null if they are current. */
export function reportNote({ report, reported_ms }) {
  if (report === "not-reported") return "No figures (runs etcd, or its console is off)";
  if (report === "no-peers") return "Its own console has more figures";
  return report === "unreachable" && reported_ms ? `Figures from ${format.age(reported_ms)} ago` : null;
}

/** The title and the field of each latency that a write depends on. */
export const latencies = () =>
  app.session.has_journal
    ? [["Journal round, p99", "journal_round_p99_ms"]]
    : [
        ["WAL sync, p99", "wal_sync_p99_ms"],
        ["Round trip", "round_trip_ms"],
      ];

const name = (member) => html`
  <div class="row">
    <a class="name" href=${link(`cluster/${member.id}`)}><strong>${member.name || member.id}</strong></a>
    ${member.is_self && html`<span class="badge">This member</span>`}
  </div>
  <small>${reportNote(member)}</small>`;

const version = (member) =>
  member.mainstay_version
    ? html`Mainstay ${member.mainstay_version}<small>as etcd ${member.version}</small>`
    : format.UNKNOWN;

const columns = () => [
  { title: "Member", look: "wide", cell: name },
  { title: "State", cell: (member) => html`<${MemberState} member=${member} />` },
  {
    title: "Role",
    look: "tight",
    cell: ({ role }) => (role === "leader" ? html`<strong>Leader</strong>` : format.capital(role ?? format.UNKNOWN)),
  },
  { title: "Version", look: "tight minor", cell: version },
  numeric("Entries behind", "behind", format.count),
  ...latencies().map(([title, field]) => numeric(title, field, format.latency)),
  numeric("In use", "used_bytes", format.bytes),
];

/** The table of all members. */
export const Members = ({ members }) =>
  html`<${Table} columns=${columns()} rows=${members} id=${(member) => member.id} />`;

/** A list of events. If `href` is given, it returns the address that an event's time links to. */
export function Events({ events, href }) {
  if (!events.length)
    return html`<${Empty} title="No events"><p>Nothing has been recorded since the member started.</p><//>`;
  return html`
    <ol class="events">
      ${events.map(
        (event) => html`
        <li key=${event.id}>
          <${Link} class="muted" href=${href?.(event)}><${Time} ms=${event.at_ms} /><//>
          <${Mark} tone=${event.severity} />
          <p>${event.text} <span class="muted">${event.cause}</span></p>
        </li>`,
      )}
    </ol>`;
}
