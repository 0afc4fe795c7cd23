/** @file Everything around a page: the menu, the header, the health bar and short messages. */
import { LIVE_MS, useQuery } from "../lib/api.js";
import * as format from "../lib/format.js";
import { html, useErrorBoundary, useLayoutEffect, useRef, useState } from "../lib/html.js";
import { route, webLink } from "../lib/route.js";
import { app, now, refresh, update } from "../lib/state.js";
import { Key } from "../pages/key.js";
import { setEditing } from "../parts/edit.js";
import { Icon } from "../parts/icon.js";
import { Heading, IconButton, Link, Notice, Problem, Status, Time } from "../parts/ui.js";
import { DIALOGS, SignOut } from "./dialogs.js";
import { useShortcuts } from "./keyboard.js";
import { MENU } from "./menu.js";

const SESSION_WARNING_MS = 180_000;

/** The screen of a user who is signed in. */
export function Frame() {
  const { path, page, item, params } = route();
  const { label, member } = app.session;
  const current = MENU.find(({ name }) => name === (page === "key" ? "keys" : page || "overview"));
  // Some pages show the health too. With only a timer of its own, the top bar would contradict them for seconds.
  const health = useQuery("health", {}, { everyMs: LIVE_MS, pausable: false, wakeOn: "verdict" });
  const [dialog, open] = useState(null);
  const main = useRef();
  const place = JSON.stringify([path, params.k, params.k64, params.prefix, params.prefix64]);
  useShortcuts(open);
  useLayoutEffect(() => {
    document.title = [label, current?.title, member.name, "Mainstay"].filter(Boolean).join(" · ");
    main.current.focus({ preventScroll: true });
    scrollTo(0, 0);
  }, [place]);
  return html`
    <div class="frame ${app.editing ? "editing" : ""}">
      <${Menu} current=${current} open=${open} skip=${() => main.current.focus()} />
      <header class="top">
        <${Header} health=${health} open=${open} />
        <${HealthBar} health=${health} isOverview=${current === MENU[0]} />
        <${SessionBars} />
      </header>
      <main ref=${main} class="stack" tabindex="-1">
        <${Page} key=${place} View=${page === "key" ? Key : current?.View} item=${item} params=${params} />
      </main>
      ${dialog && html`<${DIALOGS[dialog]} onClose=${() => open(null)} />`}
      <div role="status">${app.toast && html`<${Toast} ...${app.toast} />`}</div>
    </div>`;
}

/** Keeps the frame usable if a page fails to draw. */
function Page({ View, ...props }) {
  const [crash] = useErrorBoundary((error) => console.error(error));
  if (crash)
    return html`<${Problem} error=${{ message: "Something went wrong. Reload the page to try again.", detail: `${crash}` }} />`;
  if (!View) return html`<${Heading} title="This page does not exist" text="Choose a page from the menu." />`;
  return html`<${View} ...${props} />`;
}

const Menu = ({ current, open, skip }) => html`
  <nav class="menu" aria-label="Pages">
    <button class="skip" onClick=${skip}>Skip to the content</button>
    <div class="brand desktop"><img src="logo.svg" alt="" width="24" height="24" />Mainstay</div>
    ${MENU.map(
      (page, at) => html`
      <a class="item ${at < 3 ? "" : "desktop"}" href=${page.href} aria-current=${page === current && "page"}>
        <${Icon} name=${page.name} />${page.title}
      </a>`,
    )}
    <button class="item phone" aria-current=${MENU.indexOf(current) >= 3 && "page"} onClick=${() => open("more")}>
      <${Icon} name="more" />More
    </button>
    <button class="item desktop" onClick=${() => open("preferences")}><${Icon} name="settings" />Preferences</button>
    <small class="desktop">Version ${app.session.version} · Times in ${format.ZONE}</small>
  </nav>`;

function Header({ health: { data, error }, open }) {
  const { label, member, user } = app.session;
  const verdict = error ? { state: "note", word: "Unknown" } : data?.verdict;
  const stopEditing = () => setEditing(false).catch(() => update({ editing: null }));
  return html`
    <div class="header">
      <div class="row identity">
        ${label && html`<span class="label">${label}</span>`}
        <span><strong>${member.name}</strong> <span class="muted desktop">${!error && data?.role}</span></span>
        <span role="status">${verdict && html`<${Status} tone=${verdict.state}>${verdict.word}<//>`}</span>
      </div>
      <button class="search" onClick=${() => open("search")}>
        <${Icon} name="search" /><span class="caption">Search</span><kbd class="desktop end" aria-hidden="true">/</kbd>
      </button>
      <button class="quiet" onClick=${app.editing ? stopEditing : () => open("mode")}>
        <${Icon} name=${app.editing ? "edit" : "lock"} />
        <span class="caption">${app.editing ? "Stop editing" : "Read-only"}</span>
      </button>
      ${user && html`<div class="row desktop"><strong>${user}</strong><${SignOut} /></div>`}
    </div>`;
}

function HealthBar({ health: { data, error, at }, isOverview }) {
  if (error?.kind === "offline") {
    const others = data?.consoles.filter(({ name }) => name !== app.session.member.name) ?? [];
    return html`
      <${Notice} tone="critical">
        <p>No contact with this member${at && ` for ${format.age(at)}`}.</p>
        ${others.map(({ name, url }) => html`<${Link} href=${webLink(url + location.hash)}>Open ${name}<//>`)}
      <//>`;
  }
  if (!data || isOverview || data.verdict.state === "ok") return null;
  const { verdict, finding } = data;
  const text = verdict.is_outage || !finding ? verdict.text : finding.text;
  return html`<${Notice} tone=${verdict.is_outage ? "outage" : verdict.state}><p>${text} <a href="#/">What to do</a></p><//>`;
}

function SessionBars() {
  const ends = app.session.expires_ms;
  return html`
    ${
      ends &&
      ends - now() < SESSION_WARNING_MS &&
      html`
      <${Notice} tone="warning">
        <p role="alert">Your session ends at <${Time} ms=${ends} />.</p>
        <button class="link" onClick=${refresh}>Stay signed in</button>
      <//>`
    }
    ${app.editing && html`<${Notice} tone="warning"><p>Editing is on until <${Time} ms=${app.editing.until_ms} />.</p><//>`}
    ${
      app.paused &&
      html`
      <${Notice}>
        <p>Live updates are paused.</p>
        <button class="link" onClick=${() => update({ paused: false })}>Resume</button>
      <//>`
    }`;
}

const Toast = ({ text, undo }) => html`
  <div class="toast">
    ${text}
    ${undo && app.editing && html`<button onClick=${undo}>Undo</button>`}
    <${IconButton} icon="close" label="Dismiss" onClick=${() => update({ toast: null })} />
  </div>`;
