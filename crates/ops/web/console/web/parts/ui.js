/** @file The small components that all pages use. */
import { copy } from "../lib/export.js";
import * as format from "../lib/format.js";
import { html, useLayoutEffect, useRef, useState } from "../lib/html.js";
import { here } from "../lib/route.js";
import { app, refresh, update } from "../lib/state.js";
import { Icon } from "./icon.js";

/** The heading of a page. The children are its controls. */
export const Heading = ({ title, text, children }) => html`
  <div class="heading">
    <div><h1>${title}</h1>${text && html`<p class="muted">${text}</p>`}</div>
    ${children && html`<div class="row">${children}</div>`}
  </div>`;

/** A panel. `hint` appears next to the title, `tools` at the other end of the header, and `foot` below the children. */
export const Card = ({ title, hint, tools, foot, children }) => html`
  <section class="card">
    ${
      title &&
      html`
      <header>
        <h2>${title}</h2>
        ${hint && html`<span class="muted">${hint}</span>`}
        ${tools && html`<div class="row end">${tools}</div>`}
      </header>`
    }
    ${children}
    ${foot && html`<footer>${foot}</footer>`}
  </section>`;

const TONES = {
  ok: "Good",
  warning: "Warning",
  critical: "Critical",
  error: "Critical",
  outage: "Outage",
  note: "Note",
};

/** A state shown only by shape and colour, with a label for screen readers. */
export const Mark = ({ tone }) => html`<span class="mark ${tone}" role="img" aria-label=${TONES[tone] ?? "Note"} />`;

/** A state with its shape, colour and word. */
export const Status = ({ tone, children }) =>
  html`<span class="status"><span class="mark ${tone}" />${children}</span>`;

/** A message on a tinted background. */
export const Notice = ({ tone = "note", children }) => html`
  <div class="notice ${tone}"><${Mark} tone=${tone} /><div>${children}</div></div>`;

/** Says why there is nothing to show. The children say what to do next. */
export const Empty = ({ icon, title, children }) => html`
  <div class="empty">${icon && html`<${Icon} name=${icon} />`}<strong>${title}</strong>${children}</div>`;

/** A link, or plain text if there is no address. */
export const Link = ({ href, children, ...rest }) =>
  html`<${href ? "a" : "span"} href=${href} ...${rest}>${children}<//>`;

/** A link to a documentation page, given by its path in the repository. The member serves a copy of the page. */
export const Doc = ({ path, children }) =>
  html`<a href=${path.replace(".md", ".html")} target="_blank">${children ?? path}</a>`;

/** A text from the member, in which references to the documentation become links. */
export const Prose = ({ text }) =>
  text.split(/(docs\/[a-z]+\/[a-z-]+\.md)/).map((piece, at) => (at % 2 ? html`<${Doc} path=${piece} />` : piece));

/** A button that shows only an icon. */
export const IconButton = ({ icon, label, ...rest }) => html`
  <button type="button" class="quiet square" aria-label=${label} title=${label} ...${rest}><${Icon} name=${icon} /></button>`;

/** A command for a terminal. */
export const Command = ({ text }) => html`
  <div class="command">
    <code>${text}</code>
    <${IconButton} icon="copy" label="Copy the command" onClick=${() => copy(text)} />
  </div>`;

/** A moment in Unix milliseconds, as local time or with `ago` as an age. Its tooltip has the time in UTC. */
export function Time({ ms, ago }) {
  const exact = ms != null && new Date(ms).toJSON();
  if (!exact) return format.UNKNOWN;
  return html`<time datetime=${exact} title=${exact}>${ago ? `${format.age(ms)} ago` : format.clock(ms)}</time>`;
}

/** Names with their values. Entries without a value are left out. */
export const Facts = ({ facts }) => html`
  <dl class="facts">
    ${Object.entries(facts).map(([name, value]) => (value ? html`<div><dt>${name}</dt><dd>${value}</dd></div>` : null))}
  </dl>`;

/** A row of links that each set the URL parameter `name`, plus any parameters in `reset`. `look` may be `tabs`. */
export const Choices = ({ label, name, value, options, reset, look = "segments" }) => html`
  <nav class=${look} aria-label=${label}>
    ${Object.entries(options).map(
      ([option, text]) => html`
      <a href=${here({ ...reset, [name]: option })} aria-current=${option === value}>${text}</a>`,
    )}
  </nav>`;

/** A labelled menu. `options` is a list of pairs of a value and its text. */
export const Select = ({ label, value, options, onChange }) => html`
  <span class="select">
    <select aria-label=${label} value=${value} onChange=${(event) => onChange(event.target.value)}>
      ${options.map(([option, text]) => html`<option value=${option}>${text}</option>`)}
    </select>
    <${Icon} name="down" />
  </span>`;

/** A field of a `Form`. It starts with `value`, and follows it when it changes. */
export function Field({ label, value = "", ...rest }) {
  const input = useRef();
  useLayoutEffect(() => void (input.current.value = value), [value]);
  return html`<input ref=${input} aria-label=${label} placeholder=${label} autocomplete="off" autocapitalize="off"
    spellcheck=${false} ...${rest} />`;
}

/** A form that passes its fields to `onSubmit` as an object. */
export function Form({ onSubmit, children, ...rest }) {
  function submit(event) {
    event.preventDefault();
    onSubmit(Object.fromEntries(new FormData(event.target)));
  }
  return html`<form method="post" onSubmit=${submit} ...${rest}>${children}</form>`;
}

/** Content that is drawn only while it is unfolded. */
export function Fold({ summary, children }) {
  const [isOpen, setOpen] = useState(false);
  return html`
    <details onToggle=${(event) => setOpen(event.target.open)}>
      <summary><${Icon} name="right" />${summary}</summary>
      ${isOpen && children}
    </details>`;
}

/** A modal dialog. With `guarded`, the first Escape does not close it. */
export function Dialog({ title, look, guarded, onClose, children }) {
  const dialog = useRef();
  useLayoutEffect(() => {
    const opener = document.activeElement;
    dialog.current.showModal();
    return () => queueMicrotask(() => document.activeElement === document.body && opener.focus());
  }, []);
  return html`
    <dialog ref=${dialog} class=${look} aria-label=${title} onClose=${onClose}
      onCancel=${(event) => guarded && event.preventDefault()}>
      <div class="title"><h2>${title}</h2><${IconButton} icon="close" label="Close" onClick=${onClose} /></div>
      ${children}
    </dialog>`;
}

/** Stops and resumes live data. */
export const PauseButton = () => html`
  <button type="button" onClick=${() => update({ paused: !app.paused })}>
    <${Icon} name=${app.paused ? "play" : "pause"} />${app.paused ? "Resume" : "Pause"}
  </button>`;

/** A failed call, with our explanation and the server's exact error message. */
export const Problem = ({ error, children }) => html`
  <div class="problem" role="alert">
    <${Notice} tone="warning"><p><${Prose} text=${error.message} /></p>${error.detail && html`<code>${error.detail}</code>`}${children}<//>
  </div>`;

/**
 * Shows the state of a query. After an error, the last good data stays visible, greyed out and with its time.
 * @param {{query: import("../lib/api.js").Query, children: (data: any) => any}} props
 */
export function Loaded({ query: { data, error, at }, children }) {
  if (error?.kind === "denied") return html`<${Empty} icon="lock" title="Not permitted"><p>${error.message}</p><//>`;
  if (!data && !error) return html`<div class="loading"><i /><i /><i /><p>Waiting for the member to respond…</p></div>`;
  return html`
    ${
      error &&
      html`
      <${Problem} error=${error}>
        ${data && html`<p>The data below was last updated at <${Time} ms=${at} />.</p>`}
        <button type="button" onClick=${refresh}>Try again</button>
      <//>`
    }
    ${data && html`<div class="stack ${error ? "stale" : ""}">${children(data)}</div>`}`;
}

/**
 * @typedef {object} Column
 * @property {string} title
 * @property {(row: any) => any} cell
 * @property {string} [look] Classes: `number` aligns right, `tight` is as narrow as its text, `wide` has a line of its
 *   own on a phone, and `minor` is hidden there.
 * @property {string} [sort] The value of the parameter `sort` that orders by this column, largest first.
 */

/**
 * A table. On small screens it becomes a list if more than two columns remain. `id` identifies a row, so that the
 * focus stays on it when live data change the order. `empty` replaces a table without rows.
 * @param {{columns: (Column | false)[], rows: any[], id?: (row: any) => any, sort?: string, empty?: any}} props
 */
export function Table({ columns, rows, id, sort, empty }) {
  if (!rows.length) return empty;
  const shown = columns.filter(Boolean);
  const essential = shown.filter(({ look }) => !look?.includes("minor"));
  const head = (column) => {
    const isSorted = column.sort && column.sort === sort;
    return html`
      <th scope="col" class=${column.look} aria-sort=${isSorted ? "descending" : null}>
        <${Link} href=${column.sort && here({ sort: column.sort })}>${isSorted && html`<${Icon} name="down" />`}${column.title}<//>
      </th>`;
  };
  const cells = (row) =>
    shown.map(({ look, title, cell }) => html`<td class=${look} data-title=${title}>${cell(row)}</td>`);
  return html`
    <table class=${essential.length > 2 ? "folding" : null}>
      <thead><tr>${shown.map(head)}</tr></thead>
      <tbody>${rows.map((row) => html`<tr key=${id?.(row)}>${cells(row)}</tr>`)}</tbody>
    </table>`;
}

/** A column that shows one field of each row as a number. */
export const numeric = (title, field, show, more) => ({
  title,
  look: "number",
  cell: (row) => show(row[field]),
  ...more,
});

/** The button that loads the next rows of `usePages`, if there are any. */
export const More = ({ pages, text = "Show more" }) =>
  pages.data.cursor && html`<button class="end" aria-disabled=${!pages.more} onClick=${pages.more}>${text}</button>`;

const FOLDED_ROWS_MAX = 10;

/** The first rows of a list, and the button that shows all. */
export function useFolded(rows) {
  const [isOpen, setOpen] = useState(false);
  const text = isOpen ? "Show fewer" : `Show all ${rows.length}`;
  const button = html`<button class="link end" onClick=${() => setOpen(!isOpen)}>${text}</button>`;
  return [isOpen ? rows : rows.slice(0, FOLDED_ROWS_MAX), rows.length > FOLDED_ROWS_MAX && button];
}
