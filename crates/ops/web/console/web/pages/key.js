/** @file One key: its value, its history, the difference between two revisions, and its changes as they happen. */
import { call, LIVE_MS, useAction, usePages, useQuery } from "../lib/api.js";
import { copy } from "../lib/export.js";
import * as format from "../lib/format.js";
import { html, useEffect, useState } from "../lib/html.js";
import { choice, go, here, keyFrom, keyLink, numberFrom } from "../lib/route.js";
import { app } from "../lib/state.js";
import { DeleteDialog, EditDialog, PutBackDialog, UndoDialog } from "../parts/edit.js";
import { Icon } from "../parts/icon.js";
import {
  Card,
  Choices,
  Empty,
  Facts,
  Heading,
  IconButton,
  Loaded,
  More,
  Notice,
  Problem,
  Select,
  Table,
  Time,
} from "../parts/ui.js";
import { author, Change, Comparison, Path, Value } from "../parts/value.js";
import { Feed } from "./watch.js";

const TABS = { value: "Value", history: "History", compare: "Compare", live: "Live" };
const REVEAL_MS = 30_000;

/** Whether the member allows editing. If it is still off in this tab, the dialog of a button offers to turn it on. */
const mayEdit = () => app.session.mode === "read-write";

/** The page `#/key`. */
export function Key({ params }) {
  const revision = numberFrom(params.rev);
  const tab = choice(params.tab, TABS);
  const query = useQuery("key", { key: keyFrom(params, "k"), revision }, { everyMs: LIVE_MS, keep: true });
  // A dialog keeps the entry that it was opened with, so that polling can't change the revision its write expects.
  const [dialog, setDialog] = useState(null);
  const open = (View, revision, change) => setDialog({ View, revision, change, entry: query.data });
  return html`
    <${Loaded} query=${query}>
      ${(entry) => html`
        <${Path} path=${entry.path.filter(({ key }) => key.b64 !== entry.key.b64)} up=${-1} />
        <${Title} entry=${entry} open=${open} />
        <${Choices} look="tabs" label="Views of the key" name="tab" value=${tab} options=${TABS} />
        ${tab === "value" && html`<${Revision} entry=${entry} isPinned=${Boolean(query.body.revision)} open=${open} />`}
        ${tab === "history" && html`<${History} key=${entry.latest} entry=${entry} open=${open} />`}
        ${tab === "compare" && html`<${Compare} entry=${entry} params=${params} />`}
        ${tab === "live" && html`<${Feed} range=${{ key: entry.key }} params=${params} />`}`}
    <//>
    ${query.error && revision && html`<p><a href=${here({ rev: null })}>Show the current value</a></p>`}
    ${dialog && html`<${dialog.View} ...${dialog} onClose=${() => setDialog(null)} />`}`;
}

function Title({ entry, open }) {
  const name = html`<span class="mono">${entry.key.text}</span>`;
  return html`
    <${Heading} title=${entry.title ?? name} text=${entry.title && name}>
      <button data-key="y" onClick=${() => copy(entry.key.text)}><${Icon} name="copy" />Copy name</button>
      ${entry.command && html`<button onClick=${() => copy(`${app.session.ctl} ${entry.command}`)}>Copy command</button>`}
      ${
        app.editing &&
        entry.revision === entry.latest &&
        html`
        <button onClick=${() => open(DeleteDialog)}>Delete</button>
        ${entry.source != null && html`<button class="primary" data-key="e" onClick=${() => open(EditDialog)}>Edit</button>`}`
      }
    <//>`;
}

function Revision({ entry, isPinned, open }) {
  const { value, revision, latest, older } = entry;
  const putBack = (from) => mayEdit() && html`<button onClick=${() => open(PutBackDialog, from)}>Put back</button>`;
  if (!revision) {
    return html`
      <${Empty} icon="keys" title=${isPinned ? "This key did not exist at that revision" : "This key does not exist"}>
        <p>Either it had not been written yet, or a compaction has removed its history.</p>
      <//>`;
  }
  const deleted = html`
    <${Card}>
      <${Empty} icon="keys" title="This key was deleted">
        <p>${older ? "Its last value is stored until the next compaction." : "A compaction has removed its last value."}</p>
        ${
          older &&
          html`
          <div class="row"><a class="button" href=${here({ rev: older })}>Show the last value</a>${putBack(older)}</div>`
        }
      <//>
    <//>`;
  return html`
    ${
      isPinned &&
      revision !== latest &&
      (value || latest > 0) &&
      html`
      <${Notice}>
        <p>Revision ${revision} is not the current one. <a href=${here({ rev: null })}>Show the current state</a></p>
        ${value && putBack(revision)}
      <//>`
    }
    ${app.editing && value && revision === latest && entry.not_editable && html`<${Notice}>${entry.not_editable}<//>`}
    <div class="with-side">
      ${value ? html`<${Content} key=${revision} entry=${entry} />` : deleted}
      <${Details} ...${entry} />
    </div>`;
}

function Content({ entry: { key, revision, value: usual } }) {
  const [whole, setWhole] = useState(null);
  const [revealed, setRevealed] = useState(null);
  const { run, error } = useAction();
  useEffect(() => {
    const timer = revealed && setTimeout(setRevealed, REVEAL_MS, null);
    return () => clearTimeout(timer);
  }, [revealed]);
  const value = revealed ?? whole ?? usual;
  const loadAll = () => run(async () => setWhole((await call("key", { key, revision, all: true })).value));
  const toggle = () => run(async () => setRevealed(revealed ? null : (await call("reveal", { key, revision })).value));
  const tools = html`
    ${usual.masked > 0 && app.session.reveal && html`<button onClick=${toggle}>${revealed ? "Hide" : "Reveal for 30 s"}</button>`}
    ${value.cut && value === usual && html`<button onClick=${loadAll}>Load all</button>`}
    ${!value.cut && html`<${IconButton} icon="copy" label="Copy the text" onClick=${() => copy(value.text)} />`}`;
  const hints = [
    format.bytes(value.bytes),
    value.masked && `${value.masked} masked`,
    value.cut && "only the beginning is shown",
  ];
  return html`
    <${Card} title=${value.label} hint=${hints.filter(Boolean).join(" · ")} tools=${tools} foot=${value.note}>
      ${error && html`<${Problem} error=${error} />`}
      <${Value} value=${value} />
    <//>`;
}

function Details({ value, revision, older, newer, origin, version, created, lease, watchers }) {
  const step = (icon, label, key, rev) => html`
    <${IconButton} icon=${icon} label=${label} data-key=${key} aria-disabled=${!rev} onClick=${() => rev && go(here({ rev }))} />`;
  const facts = {
    [value ? "Written" : "Deleted"]: origin?.time ? html`<${Time} ms=${origin.time} />` : "Time not recorded",
    By: author(origin),
    Version: version,
    Created: created && `Revision ${created}`,
    Lease: lease ? html`<code>${lease.id}</code>` : value && "None",
    "Expires in": lease && `${format.seconds(lease.remaining)} of ${format.seconds(lease.ttl)}`,
    "Watched by":
      watchers?.length && watchers.map(({ client, count }) => html`<div>${client}${count > 1 && ` × ${count}`}</div>`),
  };
  const tools = [step("left", "Older revision", "[", older), step("right", "Newer revision", "]", newer)];
  return html`<${Card} title="Revision ${revision}" tools=${tools}><${Facts} facts=${facts} /><//>`;
}

const useHistory = (key) => usePages("history", { key }, { cursorField: "before" });

function History({ entry: { key }, open }) {
  const pages = useHistory(key);
  const has = (fact) => pages.data?.rows.some(({ origin }) => fact(origin));
  const compare = (to) => keyLink(key, { tab: "compare", from: before(pages.data.rows, to), to });
  const actions = (change) => html`
    <div class="actions">
      ${
        mayEdit() &&
        change === pages.data.rows[0] &&
        (change.kind === "create" || change.older) &&
        html`<button class="link" onClick=${() => open(UndoDialog, null, change)}><${Icon} name="undo" />Undo this change</button>`
      }
      ${
        mayEdit() &&
        change.kind !== "delete" &&
        change !== pages.data.rows[0] &&
        html`<button class="link" onClick=${() => open(PutBackDialog, change.revision)}>Put back</button>`
      }
      ${change !== pages.data.rows.at(-1) && html`<a href=${compare(change.revision)}>Compare</a>`}
    </div>`;
  const columns = [
    {
      title: "Revision",
      look: "tight",
      cell: ({ revision }) => html`<a class="entry" href=${keyLink(key, { rev: revision })}>${revision}</a>`,
    },
    { title: "Event", look: "tight", cell: ({ kind }) => html`<${Change} kind=${kind} />` },
    has((origin) => origin.time) && {
      title: "Time",
      look: "tight",
      cell: ({ origin }) => html`<${Time} ms=${origin.time} />`,
    },
    has(author) && { title: "By", look: "author", cell: ({ origin }) => author(origin) || format.UNKNOWN },
    { title: "Change", look: "wide", cell: (row) => row.summary },
    { title: "Size", look: "number minor", cell: (row) => format.bytes(row.bytes) },
    { title: "Actions", look: "number wide", cell: actions },
  ];
  return html`
    <${Loaded} query=${pages}>
      ${({ rows, compacted }) => html`
        <${Card} foot=${html`${reach(compacted)}<${More} pages=${pages} />`}>
          <${Table} columns=${columns} rows=${rows} empty=${html`<${Empty} title="No stored revisions" />`} />
        <//>
        <p class="muted">${!mayEdit() && "This console is read-only. "}To undo changes from a terminal, for a whole prefix or from before the last compaction, run <code>mainstay undo PREFIX --prefix</code>.</p>`}
    <//>`;
}

/** The newest revision in a history that is older than the given one. */
const before = (rows, revision) => rows.find((row) => row.revision < revision)?.revision;

function reach(compacted) {
  if (!compacted) return "This is the complete history, because the store has never been compacted.";
  const span = compacted.time ? format.age(compacted.time) : `to revision ${compacted.revision}`;
  return `The history goes back ${span}. Older revisions have been removed by a compaction.`;
}

function Compare({ entry: { key }, params }) {
  const pages = useHistory(key);
  function content({ rows, compacted }) {
    const to = numberFrom(params.to) ?? rows[0]?.revision;
    const from = numberFrom(params.from) ?? before(rows, to);
    if (!from || !to) return html`<${Empty} title="No older revision to compare with"><p>${reach(compacted)}</p><//>`;
    const times = new Map([[from], [to], ...rows.map((row) => [row.revision, row.origin.time])]);
    const text = (revision, time) => `Revision ${revision}${time ? ` · ${format.clock(time)}` : ""}`;
    const options = [...times].sort(([a], [b]) => b - a).map(([revision, time]) => [revision, text(revision, time)]);
    return html`
      <div class="row">
        <${Select} label="Before" value=${from} options=${options} onChange=${(from) => go(here({ from, to }))} />
        <span class="muted">to</span>
        <${Select} label="After" value=${to} options=${options} onChange=${(to) => go(here({ from, to }))} />
        <${More} pages=${pages} text="List older revisions" />
      </div>
      <${Comparison} request=${{ key, from, to }} />`;
  }
  return html`<${Loaded} query=${pages}>${content}<//>`;
}
