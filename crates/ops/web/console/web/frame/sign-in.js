/** @file The sign-in form. It leaves the address unchanged, so a shared link opens the right view after signing in. */
import { call, useAction } from "../lib/api.js";
import { html, useLayoutEffect } from "../lib/html.js";
import { app, setSession } from "../lib/state.js";
import { Command, Form, Notice, Problem } from "../parts/ui.js";

/** The screen of a visitor who is not signed in. */
export function SignIn() {
  const { label, member, password_allowed } = app.session;
  const { run, error } = useAction();
  const submit = (fields) => run(async () => setSession(await call("sign-in", fields)));
  useLayoutEffect(() => void (document.title = [label, "Sign in", "Mainstay"].filter(Boolean).join(" · ")), [label]);
  const form = html`
    <${Form} class="stack" onSubmit=${submit}>
      <label>User<input name="user" autocomplete="username" autocapitalize="off" required autofocus /></label>
      <label>Password<input name="password" type="password" autocomplete="current-password" required /></label>
      ${error && html`<${Problem} error=${error} />`}
      <button class="primary">Sign in</button>
    <//>`;
  const refusal = html`
    <${Notice} tone="warning">This connection is not encrypted, so you can't sign in with a password.<//>
    <p>Use an HTTPS address, or open the console from your terminal:</p>
    <${Command} text="mainstay ctl console --endpoints=${location.origin}" />`;
  return html`
    <main class="gate">
      <img src="logo.svg" alt="" width="40" height="40" />
      <h1>Sign in to Mainstay</h1>
      <p class="row muted">${label && html`<span class="label">${label}</span>`}${member && `Member ${member.name}`}</p>
      <div class="card padded stack">${password_allowed ? form : refusal}</div>
      <small>Use the same user name and password as with etcdctl.</small>
    </main>`;
}
