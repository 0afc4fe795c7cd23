/** @file Displays values, diffs and key names. The member has already decoded, masked and compared them. */
import { useQuery } from "../lib/api.js";
import * as format from "../lib/format.js";
import { html, useMemo, useState } from "../lib/html.js";
import { keyLink, link, prefixLink } from "../lib/route.js";
import { Empty, Fold, Link, Loaded, Notice, Table } from "./ui.js";

/** Longer values have no line numbers and no colours, as those would make the page slow. */
const DECORATED_LINES_MAX = 3000;
const STRUCTURED = ["kubernetes", "json", "yaml", "certificate"];
const FIELD_NAME = /^[ -]{0,200}(?:"[^"]{0,200}"|[^\s"-]\S{0,200}):(?= |$)/;
/** A field of a Kubernetes object that would push the others off the screen. */
const BOOKKEEPING = /^ {4}kubectl\.kubernetes\.io\/last-applied-configuration: \|-?$/;
const HANGING_COLUMNS_MAX = 16;

/** The column at which the content of a line begins, after spaces and the dashes of lists. */
const indent = (line) => line.match(/^[ -]*/)[0].length;

function highlight(line, value) {
  const name = (STRUCTURED.includes(value.format) && line.match(FIELD_NAME)?.[0]) || "";
  const rest = line.slice(name.length);
  const pieces = value.masked ? rest.split(/(‹masked[^›]{0,40}›)/) : [rest];
  return [name && html`<b>${name}</b>`, pieces.map((piece, at) => (at % 2 ? html`<mark>${piece}</mark>` : piece))];
}

function Lines({ lines, value, original }) {
  const [unfolded, setUnfolded] = useState([]);
  const known = original && new Set(original.text.split("\n"));
  const shown = [];
  for (let at = 0; at < lines.length; at++) {
    const [line, first] = [lines[at], at];
    if (value.format === "kubernetes" && BOOKKEEPING.test(line) && !unfolded.includes(at)) {
      while (indent(lines[at + 1] ?? "") > indent(line)) at++;
    }
    const unfold = () => setUnfolded([...unfolded, first]);
    const style = { "--indent": `${Math.min(indent(line), HANGING_COLUMNS_MAX)}ch` };
    shown.push(html`
      <span class="numbered ${known && !known.has(line) ? "changed" : ""}" data-number=${first + 1} style=${style}>
        ${highlight(line, value)}
        ${at > first && html`<button type="button" onClick=${unfold}>Show ${format.plural(at - first, "line")}</button>`}
        ${"\n"}
      </span>`);
  }
  return shown;
}

/** The text of a value. Lines that do not occur in the value `original` are marked. */
export function Value({ value, original }) {
  const content = useMemo(() => {
    const lines = value.text.replace(/\n$/, "").split("\n");
    if (value.format === "binary" || lines.length > DECORATED_LINES_MAX) return value.text;
    return html`<${Lines} lines=${lines} value=${value} original=${original} />`;
  }, [value.text, original]);
  if (value.format === "empty") return html`<${Empty} title="The value is empty" />`;
  return html`<pre class="code ${value.format}" tabindex="0">${content}</pre>`;
}

const side = (tag, text) => (text == null ? html`<span class="muted">Not set</span>` : html`<${tag}>${text}<//>`);
const FIELD_COLUMNS = [
  { title: "Field", look: "wide", cell: (field) => html`<code>${field.path}</code>` },
  { title: "Before", cell: (field) => side("del", field.before) },
  { title: "After", cell: (field) => side("ins", field.after) },
];
const LINE_TAGS = { add: "ins", remove: "del", same: "span", skip: "i" };

/** A response of `compare`: by field, or by line. */
export function Diff({ diff }) {
  const table = (rows) => html`<${Table} columns=${FIELD_COLUMNS} rows=${rows} />`;
  const fields = diff.fields.filter((field) => !field.noise);
  const noise = diff.fields.filter((field) => field.noise);
  const lines = diff.lines.map(({ op, text }) => html`<${LINE_TAGS[op]}>${text}<//>`);
  return html`
    ${diff.warnings.map((text) => html`<${Notice} tone="warning">${text}<//>`)}
    <div class="card diff">
      ${fields.length > 0 && table(fields)}
      ${lines.length > 0 && html`<pre class="code">${lines}</pre>`}
      ${fields.length + lines.length === 0 && html`<${Empty} title=${format.capital(diff.summary)} />`}
      ${noise.length > 0 && html`<${Fold} summary=${format.plural(noise.length, "bookkeeping field")}>${table(noise)}<//>`}
      ${diff.cut && html`<p class="padded muted">Only the first differences are shown.</p>`}
    </div>`;
}

/** Loads and shows a difference. `request` is the body of `compare`. */
export const Comparison = ({ request }) =>
  html`<${Loaded} query=${useQuery("compare", request)}>${(diff) => html`<${Diff} diff=${diff} />`}<//>`;

/** The name of a key, as a link to it. */
export const KeyName = ({ name, params }) =>
  html`<${Link} class="mono name" href=${keyLink(name, params)}>${name.text}<//>`;

/** The words for the kinds of events. */
export const CHANGES = { create: "Created", update: "Updated", delete: "Deleted" };

/** The kind of an event. */
export const Change = ({ kind }) => html`<span class="badge ${kind}">${CHANGES[kind]}</span>`;

/** The writer or the cause of a revision, as far as the member knows it. */
export const author = (origin) =>
  [origin?.cause, origin?.by, origin?.approximate && "approximate time"].filter(Boolean).join(", ");

/** Breadcrumbs for the folders above a key. Escape opens the folder at index `up`, which counts from the end. */
export function Path({ path, params, up }) {
  const folders = [
    { name: "All keys", href: link("keys", { prefix: "", ...params }) },
    ...path.map(({ name, key }) => ({ name: name.replace(/(.)\/$/, "$1"), href: prefixLink(key, params) })),
  ];
  return html`
    <nav class="path" aria-label="Folders">
      ${folders.map(
        (folder) => html`
        <${Link} href=${folder.href} data-key=${folder === folders.at(up) ? "Escape" : null}>${folder.name}<//>`,
      )}
    </nav>`;
}
