/** @file Backups: which moments can be restored, and whether the members are keeping the backup target up to date. */
import { LIVE_MS, useQuery } from "../lib/api.js";
import * as format from "../lib/format.js";
import { html } from "../lib/html.js";
import { app } from "../lib/state.js";
import { place, TimeAxis } from "../parts/charts.js";
import { FindingList } from "../parts/findings.js";
import {
  Card,
  Command,
  Doc,
  Empty,
  Facts,
  Heading,
  Loaded,
  Mark,
  Notice,
  numeric,
  Status,
  Table,
  Time,
  useFolded,
} from "../parts/ui.js";

/** The tone and the label for each state of a backup, and of a member's part in the backups. */
const STATES = {
  verified: ["ok", "Verified"],
  unverified: ["warning", "Not verified"],
  unfinished: ["note", "Unfinished"],
  damaged: ["critical", "Damaged"],
  ok: ["ok", "Working"],
  failing: ["critical", "Failing"],
  off: ["note", "No target"],
  unknown: ["note", "Unknown"],
};
const GAP_CAUSES = {
  "lost-file": "A file in the target is missing or has the wrong size.",
  "not-archived": "The members no longer had these changes when they could upload again.",
  fork: "The history forked, for example after a recovery or a start without the data.",
};

const state = ({ state }) => html`<${Status} tone=${STATES[state][0]}>${STATES[state][1]}<//>`;
const moment = ({ at_ms, revision }) => html`<${Time} ms=${at_ms} /> <span class="muted">(revision ${revision})</span>`;

/** The page `#/backups`. */
export function Backups() {
  const query = useQuery("backups", {}, { everyMs: LIVE_MS });
  return html`
    <${Heading} title="Backups" text="What you can restore, and whether new changes are reaching the backup target." />
    <${Loaded} query=${query}>${(data) => html`<${data.status ? Configured : NoTarget} ...${data} />`}<//>`;
}

function NoTarget({ members }) {
  const others = members.filter(({ state }) => state === "ok" || state === "failing").map(({ name }) => name);
  const advice = others.length
    ? `The target is set on ${others.join(", ")}, so you can see the backups there. We recommend setting it on every member:`
    : app.session.has_journal
      ? "Your data is in PostgreSQL, but a mistaken delete is stored there like any other change. For regular verified backups, set this variable on every member:"
      : "Replication doesn't protect you from a mistaken delete, but backups let you return to any second of the last week. Set this variable on every member, and restart them one at a time:";
  return html`
    <${Card}>
      <${Empty} icon="backups" title=${others.length ? "This member has no backup target" : "Backups are not set up"}>
        <p>${advice}</p>
        <${Command} text="ETCD_BACKUP_TARGET=s3://BUCKET/PREFIX" />
        <p>A shared directory works too. <${Doc} path="docs/guides/backups.md">The backup guide<//> explains the options.</p>
      <//>
    <//>`;
}

function Configured(data) {
  const { status, findings, members } = data;
  const { listing } = status;
  const waiting = html`<${Card}><${Empty} icon="backups" title="Listing the backup target…" /><//>`;
  return html`
    ${findings.length > 0 && html`<${Card} title="Needs attention"><${FindingList} findings=${findings} /><//>`}
    ${
      status.has_listing_failed &&
      html`
      <${Notice} tone="warning">
        <p>This member can't list the backup target.${listing && ` The page shows what it found at ${format.clock(listing.at_ms)}.`} Run <code>mainstay backup list</code> on its machine to see why.</p>
      <//>`
    }
    ${listing ? html`<${Summary} ...${data} /><${Timeline} ...${data} />` : !status.has_listing_failed && waiting}
    <div class="halves"><${Target} ...${status} /><${Members} members=${members} hasLog=${status.log_interval_seconds} /></div>
    ${listing?.count > 0 && html`<${FullBackups} ...${listing} />`}`;
}

function Summary({ status: { listing, log_interval_seconds: interval }, lag_seconds: lag, members }) {
  const tile = (title, value, detail) =>
    html`<div class="tile"><small>${title}</small><b>${value}</b><small>${detail}</small></div>`;
  const [verified, span] = [listing.last_verified, listing.spans.at(-1)];
  const failures = members.reduce((sum, member) => sum + (member.failures ?? 0), 0);
  return html`
    <div class="card tiles">
      ${tile("Last verified backup", verified ? `${format.age(verified.at_ms)} ago` : "None", verified && `At revision ${verified.revision}`)}
      ${tile("Any second restorable since", span ? format.clock(span.from.at_ms) : format.UNKNOWN, span && `Up to ${format.clock(span.to.at_ms)}`)}
      ${tile("Log archive lag", interval ? format.seconds(lag) : "Off", interval && `Uploads every ${format.seconds(interval)}`)}
      ${tile("Failed attempts", format.count(failures), "Since the members started")}
    </div>`;
}

function Timeline({ revision, status: { listing } }) {
  // The axis ends at the time of the listing, because an empty stretch after it would look like a gap.
  const { at_ms: now, backups, gaps } = listing;
  if (!backups.length && !gaps.length) {
    return html`<${Card}><${Empty} icon="backups" title="The target has no backup yet"><p>The first one starts soon after the cluster does.</p><//><//>`;
  }
  // An idle cluster uploads nothing, so its last span still reaches the present.
  const spans = listing.spans.map((span) => ({
    ...span,
    isCurrent: span === listing.spans.at(-1) && span.to.revision === revision,
  }));
  const periods = [...spans, ...gaps].sort(
    (one, other) => other.from.at_ms - one.from.at_ms || other.to.at_ms - one.to.at_ms,
  );
  const all = [
    now,
    ...backups.map((backup) => backup.at_ms),
    ...periods.flatMap(({ from, to }) => [from.at_ms, to.at_ms]),
  ];
  const times = [Math.min(...all), Math.max(...all)];
  const bar = ({ from, to, cause, isCurrent }) => {
    const style = { left: `${place(times, from.at_ms)}%`, right: `${100 - place(times, isCurrent ? now : to.at_ms)}%` };
    return html`<i class=${cause ? "gap" : "span"} style=${style} />`;
  };
  const pin = (backup) => html`
    <div class="moment" style=${{ left: `${place(times, backup.at_ms)}%` }} title="${format.clock(backup.at_ms)} · ${STATES[backup.state][1]}">
      <${Mark} tone=${STATES[backup.state][0]} />
    </div>`;
  const period = ({ from, to, cause, isCurrent }) => html`
    <li>
      <${Status} tone=${cause ? "critical" : "ok"}>
        <p>${cause ? "Gap" : "Any second"} from ${moment(from)} to ${isCurrent ? "now" : moment(to)}. ${GAP_CAUSES[cause]}</p>
      <//>
    </li>`;
  const foot = html`
    <p>To get keys back, run <code>mainstay undo PREFIX --prefix</code>. To take the whole cluster back, follow <${Doc} path="docs/guides/restore.md">the restore guide<//>.</p>`;
  return html`
    <${Card} title="What can be restored" hint="As listed at ${format.clock(listing.at_ms)}" foot=${foot}>
      <div class="padded">
        <div class="timeline" aria-hidden="true">${periods.map(bar)}${backups.map(pin)}<${TimeAxis} times=${times} /></div>
        <ul class="legend">
          <li><${Status} tone="ok">Full backup<//></li>
          <li><i class="span" />Any second</li>
          <li><i class="gap" />Gap, in which only full backups can be restored</li>
        </ul>
      </div>
      ${periods.length > 0 && html`<ul class="list">${periods.map(period)}</ul>`}
    <//>`;
}

function Target({ target, is_encrypted, interval_seconds, log_interval_seconds }) {
  const facts = {
    URL: html`<code>${target}</code>`,
    Encryption: is_encrypted ? "On" : "Off",
    "Full backups": `Every ${format.seconds(interval_seconds)}`,
    "Log archive": log_interval_seconds ? `Every ${format.seconds(log_interval_seconds)}` : "Off",
  };
  return html`<${Card} title="Target"><${Facts} facts=${facts} /><//>`;
}

function Members({ members, hasLog }) {
  const columns = [
    { title: "Member", look: "wide", cell: ({ name }) => name },
    { title: "Backups", cell: state },
    numeric("Failures", "failures", format.count),
    hasLog && numeric("Log uploaded", "uploaded_bytes", format.bytes),
  ];
  return html`<${Card} title="Members"><${Table} columns=${columns} rows=${members} /><//>`;
}

function FullBackups({ backups, count }) {
  const [rows, unfold] = useFolded(backups.toReversed());
  const columns = [
    {
      title: "Time",
      look: "wide",
      cell: ({ at_ms, name }) => html`<${Time} ms=${at_ms} /> ${name && html`<span class="badge">${name}</span>`}`,
    },
    { title: "State", cell: state },
    { title: "ID", cell: ({ id }) => html`<code>${id}</code>` },
    { title: "Taken from", look: "minor", cell: ({ member }) => member ?? format.UNKNOWN },
    numeric("Revision", "revision", String),
    numeric("Size", "bytes", format.bytes),
  ];
  const hint = count > backups.length ? `The newest ${backups.length} of ${format.count(count)}` : format.count(count);
  return html`<${Card} title="Full backups" hint=${hint} foot=${unfold}><${Table} columns=${columns} rows=${rows} /><//>`;
}
