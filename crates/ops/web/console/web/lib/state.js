/** @file The state that all pages share. Only preferences are saved in the browser's storage, never keys or values. */

export const app = {
  /** The last response of `session`. */
  session: null,
  /** @type {{token: string, until_ms: number} | null} The permission of this tab to edit. */
  editing: null,
  /** The member's clock minus the browser's. */
  skewMs: 0,
  paused: false,
  /** @type {{text: string, undo?: () => void} | null} */
  toast: null,
  preferences: { theme: "system", shortcuts: true, ...storedPreferences() },
};

/**
 * Emits `update` when `app` has changed, `refresh` when all data must be loaded again, and `verdict` when a response has
 * brought the cluster's health.
 */
export const signals = new EventTarget();

/** Changes fields of `app` and draws the page again. */
export function update(fields) {
  Object.assign(app, fields);
  signals.dispatchEvent(new Event("update"));
}

/** Loads all data on the page again. */
export const refresh = () => signals.dispatchEvent(new Event("refresh"));

/** The time on the member, in Unix milliseconds. */
export const now = () => Date.now() + app.skewMs;

/** Takes a response of `session`, `sign-in` or `sign-out`. */
export function setSession(session) {
  const ended = session.signed_in ? {} : { editing: null, toast: null };
  update({ session, skewMs: session.now_ms - Date.now(), ...ended });
}

/** Shows a short message. A message with `undo` stays until the user closes it. */
export function notify(text, undo) {
  const toast = { text, undo };
  update({ toast });
  if (!undo) setTimeout(() => app.toast === toast && update({ toast: null }), 6000);
}

/** Changes preferences. */
export function prefer(fields) {
  update({ preferences: { ...app.preferences, ...fields } });
  try {
    localStorage.setItem("mainstay", JSON.stringify(app.preferences));
  } catch {
    // The browser blocks storage, so the preference lasts only until the tab is closed.
  }
}

function storedPreferences() {
  try {
    return JSON.parse(localStorage.getItem("mainstay"));
  } catch {
    return {};
  }
}
