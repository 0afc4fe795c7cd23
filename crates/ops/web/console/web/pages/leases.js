/** @file Leases: the holders of locks, their waiters, and the lifetime of each lease. */
import { LIVE_MS, useQuery } from "../lib/api.js";
import * as format from "../lib/format.js";
import { html } from "../lib/html.js";
import { choice, here, keyLink } from "../lib/route.js";
import { app } from "../lib/state.js";
import { Bar } from "../parts/charts.js";
import { Card, Choices, Command, Empty, Heading, Link, Loaded, Notice, PauseButton, Table, Time } from "../parts/ui.js";
import { KeyName } from "../parts/value.js";

const VIEWS = { locks: "Locks and elections", all: "All leases" };
const KINDS = { lock: "Lock", election: "Election", kubernetes: "Kubernetes Lease", patroni: "Patroni leader" };

/** The page `#/leases`. */
export function Leases({ params }) {
  const view = choice(params.view, VIEWS);
  const query = useQuery(view === "all" ? "leases" : "locks", { cursor: params.cursor }, { everyMs: LIVE_MS });
  return html`
    <${Heading} title="Leases" text="When a client stops renewing a lease, the keys attached to it are deleted."><${PauseButton} /><//>
    <${Choices} look="tabs" label="Views" name="view" value=${view} options=${VIEWS} reset=${{ cursor: null }} />
    <${Loaded} query=${query}>
      ${(data) => html`
        ${data.uncertain && html`<${Notice} tone="warning">The remaining times are unknown because this member cannot reach a leader.<//>`}
        <${view === "all" ? All : Locks} ...${data} isFirstPage=${!params.cursor} />`}
    <//>`;
}

function lifetime({ remaining, ttl }) {
  if (ttl == null) return format.UNKNOWN;
  if (remaining == null) return `At most ${format.seconds(ttl)}`;
  return html`
    ${format.seconds(remaining)} <span class="muted">of ${format.seconds(ttl)}</span>
    <${Bar} values=${[remaining]} total=${ttl} look="thin" />`;
}

const party = ({ key, who, lease }) =>
  html`<${Link} class="name clamped" title=${who}
    href=${keyLink(key)}>${who ?? (lease ? `Lease ${lease}` : "No holder")}<//>`;
const rest = (count, shown) =>
  count > shown.length && html`<small>and ${format.count(count - shown.length)} more</small>`;

function queue({ waiters, waiting }) {
  if (!waiting) return html`<span class="muted">None</span>`;
  return html`<ol class="queue">${waiters.map((waiter) => html`<li>${party(waiter)}</li>`)}</ol>${rest(waiting, waiters)}`;
}

function Locks({ rows, cut }) {
  const columns = [
    {
      title: "Name",
      look: "wide third",
      cell: ({ name, kind }) => html`<code>${name}</code><small>${KINDS[kind]}</small>`,
    },
    { title: "Holder", cell: ({ holder }) => party(holder) },
    { title: "Since", look: "tight", cell: ({ holder }) => html`<${Time} ms=${holder.since} />` },
    { title: "Waiting", look: "author", cell: queue },
    { title: "Remaining", look: "gauge", cell: ({ holder }) => lifetime(holder) },
  ];
  const nothing = html`
    <${Empty} icon="lock" title="No client holds a lock">
      <p>Locks, elections, Kubernetes Leases and Patroni leaders appear here. To try it out, take a lock:</p>
      <${Command} text="${app.session.ctl} lock demo" />
    <//>`;
  return html`
    <${Card} foot=${cut && "The store has more locks than this list can show."}>
      <${Table} columns=${columns} rows=${rows} id=${(row) => row.name} empty=${nothing} />
    <//>`;
}

function All({ rows, count, cursor, cut, isFirstPage }) {
  const keys = ({ keys, count, note }) => html`
    ${keys.map((key) => html`<div><${KeyName} name=${key} /></div>`)}
    ${rest(count, keys)}
    ${note && html`<span class="badge">${format.capital(note)}</span>`}`;
  const columns = [
    { title: "Lease", look: "tight wide", cell: ({ id }) => html`<code>${id}</code>` },
    { title: "Keys", look: "wide", cell: keys },
    { title: "Remaining", look: "gauge", cell: lifetime },
  ];
  const foot = html`
    ${count == null ? "Leases with keys that you may read" : format.plural(count, "lease")}
    ${cut && " · The store has more leased keys than this list can show."}
    <div class="row end">
      ${!isFirstPage && html`<a class="button" href=${here({ cursor: null })}>First page</a>`}
      ${cursor && html`<a class="button" href=${here({ cursor })}>Next page</a>`}
    </div>`;
  const nothing = html`<${Empty} icon="leases" title="No leases"><p>Clients use leases for locks and for service discovery.</p><//>`;
  return html`
    <${Card} foot=${foot}><${Table} columns=${columns} rows=${rows} id=${(row) => row.id} empty=${nothing} /><//>`;
}
