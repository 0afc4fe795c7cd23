/** @file The dialogs that are available on every page. */
import { call, useAction, useQuery } from "../lib/api.js";
import * as format from "../lib/format.js";
import { html, useEffect, useState } from "../lib/html.js";
import { go, keyLink, link } from "../lib/route.js";
import { app, notify, prefer, setSession } from "../lib/state.js";
import { setEditing } from "../parts/edit.js";
import { Icon } from "../parts/icon.js";
import { Command, Dialog, Facts, Form, Problem, Select } from "../parts/ui.js";
import { SHORTCUTS } from "./keyboard.js";
import { MENU } from "./menu.js";

const SUGGESTIONS_MAX = 8;
const TYPING_PAUSE_MS = 200;

const result = (href, icon, text) => html`<li key=${href}><a href=${href}><${Icon} name=${icon} />${text}</a></li>`;
const pageResult = (page) => result(page.href, page.name, page.title);

/** The first few matches from a single search request. A full search, with errors, is left to the Keys page. */
function Suggestions({ query }) {
  const rows = useQuery("search", { query }).data?.rows ?? [];
  return rows.slice(0, SUGGESTIONS_MAX).map(({ key }) => result(keyLink(key), "file", html`<code>${key.text}</code>`));
}

function Search({ onClose }) {
  const [text, setText] = useState("");
  const [query, setQuery] = useState("");
  useEffect(() => {
    const timer = setTimeout(setQuery, TYPING_PAUSE_MS, text);
    return () => clearTimeout(timer);
  }, [text]);
  const pages = MENU.filter(({ name }) => name.startsWith(text.toLowerCase()));
  const everywhere = link("keys", { q: text });
  function submit() {
    go(pages[0]?.href ?? everywhere);
    onClose();
  }
  return html`
    <${Dialog} title="Search" look="palette" onClose=${onClose}>
      <${Form} onSubmit=${submit}>
        <input aria-label="Key or page" placeholder="Search for a key or a page" autofocus autocomplete="off"
          autocapitalize="off" spellcheck=${false} onInput=${(event) => setText(event.target.value)} />
      <//>
      <ul class="results" onClick=${onClose}>
        ${pages.map(pageResult)}
        ${text && result(everywhere, "search", `Search all keys for “${text}”`)}
        ${query && html`<${Suggestions} query=${query} />`}
      </ul>
    <//>`;
}

/** The sign-out button. It is hidden for users who are identified by a certificate, as they have no session. */
export function SignOut() {
  const signOut = () => call("sign-out").then(setSession, (error) => notify(error.message));
  return app.session.via === "password" && html`<button class="quiet" onClick=${signOut}>Sign out</button>`;
}

function Theme() {
  const options = Object.entries({ system: "Same as the system", light: "Light", dark: "Dark" });
  return html`<${Select} label="Theme" value=${app.preferences.theme} options=${options} onChange=${(theme) => prefer({ theme })} />`;
}

function Preferences({ onClose }) {
  const keys = (text) => text.split(" ").map((key) => (/^[a-z]{2}/.test(key) ? ` ${key} ` : html`<kbd>${key}</kbd>`));
  const shortcuts = Object.fromEntries(Object.entries(SHORTCUTS).map(([name, text]) => [name, keys(text)]));
  const toggle = html`<input type="checkbox" aria-label="Single-key shortcuts" checked=${app.preferences.shortcuts}
    onChange=${(event) => prefer({ shortcuts: event.target.checked })} />`;
  return html`
    <${Dialog} title="Preferences" onClose=${onClose}>
      <${Facts} facts=${{ Theme: html`<${Theme} />`, "Single-key shortcuts": toggle }} />
      <h3>Keyboard</h3>
      <${Facts} facts=${shortcuts} />
    <//>`;
}

/** The part of the menu that does not fit into the bar of a phone. */
const More = ({ onClose }) => html`
  <${Dialog} title="More" onClose=${onClose}>
    <ul class="results" onClick=${onClose}>${MENU.slice(3).map(pageResult)}</ul>
    <${Facts} facts=${{ Theme: html`<${Theme} />`, "Time zone": format.ZONE, User: app.session.user }} />
    <${SignOut} />
  <//>`;

function Mode({ onClose }) {
  const { run, error } = useAction();
  if (app.session.mode !== "read-write") {
    return html`
      <${Dialog} title="This console is read-only" onClose=${onClose}>
        <p>To allow editing in the console, start the member with this flag:</p>
        <${Command} text="--console=read-write" />
      <//>`;
  }
  return html`
    <${Dialog} title="Turn on editing?" onClose=${onClose}>
      <p>For the next 15 minutes, you can use this tab to change any key that you may write. Every change is logged.</p>
      ${error && html`<${Problem} error=${error} />`}
      <div class="row">
        <button class="end" onClick=${onClose}>Cancel</button>
        <button class="primary" autofocus onClick=${() => run(() => setEditing(true).then(onClose))}>Turn on editing</button>
      </div>
    <//>`;
}

/** The dialogs by name. Each takes `onClose`. */
export const DIALOGS = { search: Search, preferences: Preferences, more: More, mode: Mode };
