/** @file Formats numbers and times. Unknown values are shown as a dash. */
import { now } from "./state.js";

export const UNKNOWN = "–";

const known = (format) => (value) => (value == null ? UNKNOWN : format(value));
const whole = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const tenths = new Intl.NumberFormat("en", { maximumFractionDigits: 1 });
const dates = (options) => new Intl.DateTimeFormat("en-GB", options);
const TIME = dates({ timeStyle: "medium" });
const DAY = dates({ day: "numeric", month: "short", hour: "2-digit", minute: "2-digit" });

/** `1,204` */
export const count = known(whole.format);

/** `412`, `6.4` or `<0.1` */
export const decimal = known((n) => (n > 0 && n < 0.05 ? "<0.1" : (n < 100 ? tenths : whole).format(n)));

/** `1 key` or `2 keys` */
export const plural = (n, noun) => `${count(n)} ${noun}${n === 1 ? "" : "s"}`;

/** `412/s` */
export const rate = known((n) => `${decimal(n)}/s`);

/** `96 %` for 0.96 */
export const percent = known((share) => `${share > 0 && share < 0.01 ? "<1" : count(share * 100)}\u00a0%`);

/** `2.1 GiB`, as `gocompat::format_size` writes it on the command line and in the findings. */
export const bytes = known((n) => {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(1, n)) / 10));
  const number = power ? decimal(n / 1024 ** power) : count(n);
  return `${number.replaceAll(",", "")}\u00a0${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
});

/** `+1.1 MiB` */
export const growth = known((n) => (n === 0 ? "0" : (n > 0 ? "+" : "−") + bytes(Math.abs(n))));

/** `6.4 ms` or `1.2 s`, from milliseconds. */
export const latency = known((ms) => (ms < 1000 ? `${decimal(ms)}\u00a0ms` : `${decimal(ms / 1000)}\u00a0s`));

/** `41 s`, `3 min`, `5 h` or `12 days`, from seconds. */
export const seconds = known((s) => {
  const [size, unit] = [
    [86400, "days"],
    [3600, "h"],
    [60, "min"],
  ].find(([size]) => s >= 2 * size) ?? [1, "s"];
  return `${count(Math.max(0, s) / size)}\u00a0${unit}`;
});

/** The time that has passed since a moment in Unix milliseconds. */
export const age = known((ms) => seconds((now() - ms) / 1000));

/** The local time of a moment, with the date unless it is today. */
export const clock = known((ms) =>
  (new Date(ms).toDateString() === new Date(now()).toDateString() ? TIME : DAY).format(ms),
);

/** `14:05` */
export const minute = known(dates({ timeStyle: "short" }).format);

/** `25 Dec` */
export const day = known(dates({ day: "numeric", month: "short" }).format);

/** `25 Dec 2026` */
export const date = known(dates({ dateStyle: "medium" }).format);

/** The name of the local time zone, such as `CET`. */
export const ZONE = dates({ timeZoneName: "short" }).formatToParts().at(-1).value;

/** The text with a capital first letter. */
export const capital = (text) => text.charAt(0).toUpperCase() + text.slice(1);
