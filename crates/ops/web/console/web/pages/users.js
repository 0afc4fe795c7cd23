/** @file Users: who can sign in, and which keys their roles let them read or write. */
import { LIVE_MS, useQuery } from "../lib/api.js";
import * as format from "../lib/format.js";
import { html } from "../lib/html.js";
import { go, here } from "../lib/route.js";
import { Card, Doc, Empty, Field, Form, Heading, Loaded, Notice, Table } from "../parts/ui.js";

/** The page `#/users`. */
export function Users({ params: { q } }) {
  const query = useQuery("users", { filter: q }, { everyMs: LIVE_MS, keep: true });
  const guide = html`<${Doc} path="docs/guides/security.md#setting-up-rbac">Setting up RBAC<//>`;
  const content = ({ is_enabled, users, roles }) => html`
    ${
      !is_enabled &&
      html`
      <${Notice} tone="warning">
        <p>Authentication is off, so every client that can connect may read and change all keys. To turn it on, see ${guide}.</p>
      <//>`
    }
    <${List} noun="user" list=${users} columns=${USER_COLUMNS} filter=${query.body.filter} />
    <${List} noun="role" list=${roles} columns=${ROLE_COLUMNS} filter=${query.body.filter} />`;
  return html`
    <${Heading} title="Users" text="Who can sign in, and what they may do. To make changes, use the user and role commands.">
      <${Form} class="row" role="search" onSubmit=${({ q }) => go(here({ q: q || null }))}>
        <${Field} name="q" value=${q} label="Name of a user or role" /><button>Filter</button>
      <//>
    <//>
    <${Loaded} query=${query}>${content}<//>`;
}

function List({ noun, list: { rows, count }, columns, filter }) {
  const foot = count > rows.length && `Only the first ${rows.length} are shown. Filter by name to find the others.`;
  const nothing = html`<${Empty} title=${filter ? `No ${noun} has such a name` : `No ${noun}s yet`} />`;
  return html`
    <${Card} title="${format.capital(noun)}s" hint=${count > 0 && format.count(count)} foot=${foot}>
      <${Table} columns=${columns} rows=${rows} empty=${nothing} />
    <//>`;
}

/** The items of a list that the member may have cut short. */
function items({ rows, count }, show) {
  if (!count) return html`<span class="muted">None</span>`;
  return html`${rows.map(show)}${count > rows.length && html`<small>and ${format.count(count - rows.length)} more</small>`}`;
}

const names = (list) => html`<div class="row">${items(list, (name) => html`<span class="badge">${name}</span>`)}</div>`;
const name = (row) => html`<strong>${row.name}</strong>`;
const permission = ({ access, range }) =>
  html`<div><span class="muted">${format.capital(access)}</span> <code>${range}</code></div>`;

const USER_COLUMNS = [
  { title: "User", look: "wide quarter", cell: name },
  { title: "Roles", look: "half", cell: (user) => names(user.roles) },
  { title: "Signs in with", cell: (user) => (user.has_password ? "Password or certificate" : "Certificate only") },
];

const ROLE_COLUMNS = [
  { title: "Role", look: "wide quarter", cell: name },
  { title: "Permissions", look: "wide half", cell: (role) => items(role.permissions, permission) },
  { title: "Granted to", cell: (role) => names(role.users) },
];
