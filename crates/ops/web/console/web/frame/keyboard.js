/** @file Keyboard shortcuts. A page adds one by putting `data-key` on a link or a button. */
import { useLayoutEffect } from "../lib/html.js";
import { go } from "../lib/route.js";
import { app, refresh, update } from "../lib/state.js";
import { MENU } from "./menu.js";

/** The shortcuts as shown to the user. Lower-case words such as "or" and "then" are shown as text, the rest as keys. */
export const SHORTCUTS = {
  Search: "/ or Ctrl K",
  "Go to a page": "g then o c k s t w l b u",
  "Move in a table, open, go back": "↑ ↓ Enter Esc",
  "Older or newer revision": "[ ]",
  "Copy the key name": "y",
  "Edit the key": "e",
  "Pause or resume live updates": "p",
  Refresh: ".",
  "Show this list": "?",
};

/** Moves the focus among the search results, or among the rows of a table. Returns whether it moved. */
function moveFocus(from, step) {
  const rows = [...(from.closest("tbody, .palette")?.querySelectorAll("tr, form, li") ?? [])];
  const stops = rows.filter((row) => row.querySelector("a, button, input"));
  const next = stops[stops.findIndex((row) => row.contains(from)) + step];
  next?.querySelector("a, button, input").focus();
  return Boolean(next);
}

/** Runs the shortcut for an event. Returns whether there was one. */
function handle(event, previous, open) {
  const { key, target } = event;
  // Many layouts type brackets with AltGr, which Windows reports as Ctrl and Alt.
  const isCommand = event.metaKey || (event.ctrlKey && !event.altKey);
  if (!isCommand && (key === "ArrowDown" || key === "ArrowUp")) return moveFocus(target, key === "ArrowUp" ? -1 : 1);
  if (document.querySelector("dialog")) return false;
  if (isCommand && key === "k") {
    open("search");
    return true;
  }
  if (isCommand || (event.altKey && /\w/.test(key)) || target.matches("input, textarea, select")) return false;
  if (key !== "Escape" && !app.preferences.shortcuts) return false;
  const actions = {
    "/": () => open("search"),
    "?": () => open("preferences"),
    ".": refresh,
    p: () => update({ paused: !app.paused }),
  };
  const page = previous === "g" && MENU.find(({ name }) => name[0] === key);
  const control = document.querySelector(`[data-key="${CSS.escape(key)}"]`);
  if (page) go(page.href);
  else if (control) control.click();
  else actions[key]?.();
  return Boolean(page || control || actions[key]);
}

/** Listens for shortcuts. `open` shows a dialog of the frame. */
export function useShortcuts(open) {
  useLayoutEffect(() => {
    let previous;
    function listener(event) {
      if (handle(event, previous, open)) event.preventDefault();
      previous = event.key;
    }
    addEventListener("keydown", listener);
    return () => removeEventListener("keydown", listener);
  }, []);
}
