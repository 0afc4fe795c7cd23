/**
 * @file The dialogs that change a key. Each write names the revision that the user saw when the dialog opened, so the
 * member refuses it if another client has changed the key since.
 */
import { call, useAction } from "../lib/api.js";
import { html, useLayoutEffect, useRef, useState } from "../lib/html.js";
import { go, keyLink } from "../lib/route.js";
import { app, notify, refresh, update } from "../lib/state.js";
import { Card, Dialog, Empty, Form, Notice, Problem } from "./ui.js";
import { author, Comparison, Diff, Value } from "./value.js";

/** Turns editing on or off for this tab. */
export async function setEditing(on) {
  const editing = await call("editing", { on });
  update({ editing: on ? editing : null });
}

/** Sends a write. Without an answer its outcome is unknown, and the error says so. */
async function write(name, request) {
  try {
    return await call(name, request);
  } catch (error) {
    if (error.kind !== "offline") throw error;
    throw { ...error, message: "The member did not respond. Check the key's history to see if the change was made." };
  }
}

/** Replaces the revision `expected` with the value at `revision`. */
async function undo(key, expected, revision) {
  update({ toast: null });
  try {
    const { conflict } = await write("put-back", { key, expected, revision });
    notify(conflict ? "The key has changed again, so nothing was undone." : "Undone.");
    refresh();
  } catch (error) {
    notify(error.message);
  }
}

/** The state of one write. After a conflict, the next `send` overwrites the revision that the conflict showed. */
function useWrite(name, latest, onClose) {
  const action = useAction();
  const [conflict, setConflict] = useState(null);
  async function send(request) {
    const expected = conflict?.latest ?? latest;
    const result = await write(name, { ...request, expected });
    setConflict(result.conflict);
    if (result.conflict) return;
    const [verb, current] = name === "delete" ? ["Deleted", 0] : ["Saved", result.revision];
    const text = `${verb} at revision ${result.revision}.`;
    notify(text, expected ? () => undo(request.key, current, expected) : undefined);
    onClose();
    go(keyLink(request.key));
    refresh();
  }
  return { ...action, conflict, send, forgetConflict: () => setConflict(null) };
}

function Conflict({ conflict }) {
  const by = author(conflict.origin);
  const alert = useRef();
  // Move the focus off the button, so that pressing Enter twice can't overwrite the other client's change.
  useLayoutEffect(() => alert.current.focus(), [conflict]);
  const version = (title, value, absent) => html`
    <${Card} title=${title}>
      ${value ? html`<${Value} value=${value} original=${conflict.original} />` : html`<${Empty} title=${absent} />`}
    <//>`;
  return html`
    <div role="alert" tabindex="-1" ref=${alert}>
      <${Notice} tone="warning">
        <p><strong>Nothing was written.</strong> Another client has changed this key${by && `: ${by}`}.</p>
      <//>
    </div>
    <div class="versions">
      ${version("Original", conflict.original, "No stored value")}
      ${version("Theirs", conflict.theirs, "Deleted")}
      ${version("Yours", conflict.yours, "Deleted")}
    </div>`;
}

/**
 * The buttons at the bottom of a dialog. If editing is off or has timed out, the user can turn it on from here.
 */
function Buttons({ change, verb, danger, disabled, onClose, children }) {
  const resume = () => change.run(() => setEditing(true));
  // The same button performs the next step too, so ignore the second click of a double click.
  const once = (event) => event.detail > 1 && event.preventDefault();
  return html`
    ${change.error && html`<${Problem} error=${change.error} />`}
    <div class="row">
      ${children}
      <button type="button" class="end" onClick=${onClose}>${change.conflict ? "Keep theirs" : "Cancel"}</button>
      ${!app.editing && html`<button type="button" onClick=${resume}>Turn on editing</button>`}
      <button class=${danger || change.conflict ? "danger" : "primary"} disabled=${disabled || !app.editing} onClick=${once}>
        ${change.conflict ? "Overwrite theirs" : verb}
      </button>
    </div>`;
}

/** Unsaved edits by user and key. They survive if the Back button or an expired session closes the dialog. */
const drafts = new Map();
addEventListener("beforeunload", (event) => drafts.size > 0 && event.preventDefault());

/** Edits `entry`, which is a response of the `key` call. Without an entry, creates a key, with `prefix` prefilled. */
export function EditDialog({ entry: current, prefix = "", onClose: close }) {
  const id = JSON.stringify([app.session.user, current?.key.b64, prefix]);
  const [draft] = useState(drafts.get(id));
  // A draft remembers the entry that it started from, so that any change since then shows up as a conflict.
  const entry = draft?.entry ?? current;
  const original = entry?.source ?? "";
  const [name, setName] = useState(draft?.name ?? prefix);
  const [text, setText] = useState(draft?.text ?? original);
  useLayoutEffect(() => {
    if (text === original) drafts.delete(id);
    else drafts.set(id, { entry, name, text });
  }, [name, text]);
  function onClose() {
    drafts.delete(id);
    close();
  }
  const [diff, setDiff] = useState(null);
  const change = useWrite("save", entry?.latest ?? 0, onClose);
  const key = entry?.key ?? { text: name };
  const needsReview = entry && !diff;
  async function review() {
    try {
      setDiff(await call("preview", { key, from: entry.latest, text }));
    } catch (error) {
      if (error.kind !== "compacted") throw error;
      setDiff({ summary: "The original is no longer stored", fields: [], lines: [], warnings: [error.message] });
    }
  }
  function back() {
    setDiff(null);
    change.forgetConflict();
  }
  const result = change.conflict
    ? html`<${Conflict} conflict=${change.conflict} />`
    : diff && html`<${Diff} diff=${diff} />`;
  return html`
    <${Dialog} title=${entry ? `Edit ${key.text}` : "New key"} look="large" guarded=${text !== original} onClose=${onClose}>
      <${Form} class="stack" onSubmit=${() => change.run(needsReview ? review : () => change.send({ key, text, base: entry?.latest }))}>
        ${
          result ||
          html`
          ${
            !entry &&
            html`
            <label>Name<input class="mono" required autofocus value=${name} onInput=${(e) => setName(e.target.value)} /></label>`
          }
          <label>
            Value
            <textarea rows="14" autofocus spellcheck=${false} value=${text} onInput=${(e) => setText(e.target.value)} />
          </label>`
        }
        ${draft && !result && html`<${Notice}>Your unsaved edit has been restored. Choose Cancel to discard it.<//>`}
        ${entry?.value?.masked > 0 && !result && html`<p class="muted">Each ‹masked› placeholder keeps its secret. To change a secret, type over its placeholder.</p>`}
        ${entry?.lease && html`<p class="muted">The key keeps its lease.</p>`}
        <${Buttons} change=${change} verb=${needsReview ? "Review changes" : "Save"} disabled=${entry && text === original}
          onClose=${onClose}>
          ${result && html`<button type="button" onClick=${back}>Back to the text</button>`}
        <//>
      <//>
    <//>`;
}

/** Asks the user to confirm a deletion or a put-back. The children describe what will happen. */
function Confirmation({ name, entry, revision, onClose, children, ...buttons }) {
  const change = useWrite(name, entry.latest, onClose);
  return html`
    <${Dialog} title="${buttons.verb}?" look=${change.conflict || revision ? "large" : null} onClose=${onClose}>
      <${Form} class="stack" onSubmit=${() => change.run(() => change.send({ key: entry.key, revision }))}>
        ${entry.warning && html`<${Notice} tone="warning">${entry.warning}<//>`}
        ${change.conflict ? html`<${Conflict} conflict=${change.conflict} />` : children}
        <${Buttons} change=${change} onClose=${onClose} ...${buttons} />
      <//>
    <//>`;
}

/** Deletes the key of `entry` after the user has typed its name. */
export function DeleteDialog({ entry, onClose }) {
  const [typed, setTyped] = useState("");
  return html`
    <${Confirmation} name="delete" verb="Delete this key" danger disabled=${typed !== entry.key.text} entry=${entry}
      onClose=${onClose}>
      <p class="muted">You can put the key back from its history until the next compaction.</p>
      <label>
        <span>Type <code>${entry.key.text}</code> to confirm</span>
        <input class="mono" autofocus autocomplete="off" value=${typed} onInput=${(e) => setTyped(e.target.value)} />
      </label>
    <//>`;
}

/** Writes the value that the key of `entry` had at `revision`. */
export const PutBackDialog = ({ entry, revision, onClose }) => html`
  <${Confirmation} name="put-back" verb="Put back revision ${revision}" entry=${entry} revision=${revision} onClose=${onClose}>
    <p>This saves an exact copy of the old value of <code>${entry.key.text}</code> as a new revision.</p>
    <${Comparison} request=${{ key: entry.key, from: entry.latest || entry.store_revision, to: revision }} />
  <//>`;

/**
 * Undoes `change`, which is the newest row in the history of `entry`. The write expects that change to still be the
 * newest, so it can't undo one that the user hasn't seen.
 */
export function UndoDialog({ entry, change: { kind, revision, older }, onClose }) {
  const seen = { ...entry, latest: kind === "delete" ? 0 : revision };
  const name = html`<code>${entry.key.text}</code>`;
  const isCreation = kind === "create";
  return html`
    <${Confirmation} name=${isCreation ? "delete" : "put-back"} verb="Undo revision ${revision}" danger=${isCreation}
      entry=${seen} revision=${isCreation ? undefined : older} onClose=${onClose}>
      ${
        isCreation
          ? html`<p>Revision ${revision} created ${name}, so undoing it deletes the key.</p>`
          : html`
        <p>This gives ${name} the value that it had before revision ${revision} ${kind === "delete" ? "deleted" : "changed"} it.</p>
        <${Comparison} request=${{ key: entry.key, from: revision, to: older }} />`
      }
      <p class="muted">If another client changes the key in the meantime, nothing is written.</p>
    <//>`;
}
