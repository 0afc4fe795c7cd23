/** @file Line icons on a grid of 16 pixels. Screen readers skip them, so each needs a text or a label next to it. */
import { html } from "../lib/html.js";

const circle = (x, y, r) => `M${x - r} ${y}a${r} ${r} 0 1 0 ${2 * r} 0a${r} ${r} 0 1 0 ${-2 * r} 0`;

const PATHS = {
  overview: "M1.5 8h3l2-5 3 10 2-5h3",
  cluster: `${circle(8, 3.5, 2)}${circle(3.5, 12, 2)}${circle(12.5, 12, 2)}M7 5.5 4.5 10M9 5.5l2.5 4.5M5.5 12h5`,
  keys: `${circle(5, 11, 3)}M7.2 8.8 13.5 2.5M11.5 4.5l2 2`,
  space: "M2.5 4c0-2.7 11-2.7 11 0s-11 2.7-11 0v8c0 2.7 11 2.7 11 0V4M2.5 8c0 2.7 11 2.7 11 0",
  traffic: "M5 13V3M2.5 5.5 5 3l2.5 2.5M11 3v10M8.5 10.5 11 13l2.5-2.5",
  watch: `M1.5 8c3-6 10-6 13 0-3 6-10 6-13 0${circle(8, 8, 1.7)}`,
  leases: `${circle(8, 9, 5.2)}M8 6.5V9l1.5 1M6.5 1.5h3`,
  backups: "M2 3h12v3H2zM3 6v7.5h10V6M6.5 8.7h3",
  users: `${circle(8, 5, 2.7)}M2.5 14c0-5.3 11-5.3 11 0`,
  undo: "M5.5 3 2.5 6l3 3M2.5 6H10a3.5 3.5 0 0 1 0 7H7",
  ok: `${circle(8, 8, 6.5)}M5.3 8.2l1.9 1.9 3.5-4`,
  warning: "M8 1.8 14.7 13.5H1.3zM8 6.3v3M8 11.4v.1",
  critical: "M5.3 1.5h5.4l3.8 3.8v5.4l-3.8 3.8H5.3l-3.8-3.8V5.3zM8 4.8v3.8M8 11v.1",
  search: `${circle(7, 7, 4.5)}M10.5 10.5 14 14`,
  folder: "M2 3.5h4L7.5 5H14v8H2z",
  file: "M3.5 2H9l3.5 3.5V14h-9zM9 2v3.5h3.5",
  copy: "M5.5 5.5h8v8h-8zM2.5 10.5v-8h8",
  lock: "M3.5 7h9v6.5h-9zM5.5 7V4.7a2.5 2.5 0 0 1 5 0V7",
  edit: "M2.5 13.5l.7-3.2L11 2.5 13.5 5l-7.8 7.8z",
  settings: `M2 5h6.5M12.5 5H14M2 11h1.5M7.5 11H14${circle(10.5, 5, 1.8)}${circle(5.5, 11, 1.8)}`,
  more: circle(3, 8, 0.6) + circle(8, 8, 0.6) + circle(13, 8, 0.6),
  left: "M10 4 6 8l4 4",
  right: "M6 4l4 4-4 4",
  down: "M4 6l4 4 4-4",
  close: "M4 4l8 8M12 4l-8 8",
  pause: "M5.5 3.5v9M10.5 3.5v9",
  play: "M5 3v10l8-5z",
  download: "M8 2.5V10M5 7l3 3 3-3M3 13.5h10",
};

/** @param {{name: keyof PATHS}} props */
export const Icon = ({ name }) =>
  html`<svg class="icon" viewBox="0 0 16 16" aria-hidden="true"><path d=${PATHS[name]} /></svg>`;
