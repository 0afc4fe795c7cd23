/**
 * @file The entry point. Keeps the session up to date, and redraws whenever the address or the shared state changes.
 */
import { Frame } from "./frame/frame.js";
import { SignIn } from "./frame/sign-in.js";
import { call, poll } from "./lib/api.js";
import { html, render } from "./lib/html.js";
import { app, now, setSession, signals, update } from "./lib/state.js";
import { Loaded } from "./parts/ui.js";

let failure;

function screen() {
  const { session } = app;
  if (!session) return html`<main class="gate"><${Loaded} query=${{ error: failure }} /></main>`;
  return session.signed_in ? html`<${Frame} key=${session.user} />` : html`<${SignIn} />`;
}

function draw() {
  document.documentElement.dataset.theme = app.preferences.theme;
  render(screen(), document.getElementById("app"));
}

async function checkSession(request) {
  const before = app.session;
  if (app.editing?.until_ms < now()) update({ editing: null });
  try {
    const session = await call("session", {}, request);
    // If the user signed in or out during the call, this response is already out of date.
    if (app.session === before) setSession(session);
  } catch (error) {
    failure = error;
    draw();
  }
}

signals.addEventListener("update", draw);
addEventListener("hashchange", ({ oldURL, newURL }) => {
  const isSamePage = oldURL.split("?")[0] === newURL.split("?")[0];
  update({ paused: app.paused && isSamePage });
});
poll(checkSession, { everyMs: 15_000, pausable: false });
draw();
