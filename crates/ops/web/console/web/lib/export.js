/** @file Hands text to the user: through the clipboard, or as a file. */
import { notify } from "./state.js";

/** Copies text to the clipboard. */
export async function copy(text) {
  try {
    await navigator.clipboard.writeText(text);
    notify("Copied.");
  } catch {
    // Over plain HTTP, browsers offer only the older clipboard API.
    const fill = (event) => {
      event.clipboardData.setData("text/plain", text);
      event.preventDefault();
    };
    document.addEventListener("copy", fill);
    notify(document.execCommand("copy") ? "Copied." : "The browser blocked copying. Select the text yourself.");
    document.removeEventListener("copy", fill);
  }
}

/** Saves lines as a file. */
export function download(name, lines) {
  const href = URL.createObjectURL(new Blob([lines.join("\n"), "\n"], { type: "application/octet-stream" }));
  Object.assign(document.createElement("a"), { href, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(href), 10_000);
}

/** One line of CSV. Text that a spreadsheet would run as a formula gets an apostrophe in front. */
export function csvLine(cells) {
  const quote = (text) => `"${text.replace(/^\s*[=+\-@]/, "'$&").replaceAll('"', '""')}"`;
  return cells.map((cell) => (typeof cell === "string" ? quote(cell) : cell)).join(",");
}
