/**
 * @file Charts. None of them relies on colour alone: lines differ in their dashes, and the parts of a bar in pattern.
 */
import * as format from "../lib/format.js";
import { html, useState } from "../lib/html.js";
import { app } from "../lib/state.js";
import { Mark } from "./ui.js";

/** The time series of a member: the title, the format of a value, and the page that explains it. */
export const SERIES = {
  writes: { title: "Writes", show: format.rate, href: "#/traffic?sort=writes" },
  reads: { title: "Reads", show: format.rate, href: "#/traffic?sort=reads" },
  errors: { title: "Errors", show: format.rate, href: "#/traffic?sort=errors" },
  write_p99_ms: { title: "Write latency, p99", show: format.latency, href: "#/cluster" },
  wal_sync_p99_ms: {
    get title() {
      return app.session.has_journal ? "Journal round, p99" : "WAL sync, p99";
    },
    show: format.latency,
  },
  used_bytes: { title: "Space in use", show: format.bytes, href: "#/space" },
  watchers: { title: "Watchers", show: format.count, href: "#/traffic?view=watchers" },
  memory_bytes: { title: "Memory", show: format.bytes },
};

/** The number of line styles in the style sheet. */
const LINE_STYLES = 7;
/** The quota is drawn as a line once the data has reached this share of it. Until then, it would flatten the data. */
const QUOTA_SHARE_MIN = 0.1;
const MINUTE_MS = 60_000;
const DAY_MS = 1440 * MINUTE_MS;
const TICK_STEPS_MS = [1 / 6, 0.5, 1, 2, 3, 5, 10, 15, 30, 60, 120, 180, 360, 720].map(
  (minutes) => minutes * MINUTE_MS,
);

/** Up to five round values for a vertical axis, from zero to at least `most`. Sizes are round in binary units. */
function valueTicks(most, isBytes) {
  const rough = Math.max(most / 4, isBytes ? 1 : 0.5);
  const unit = 10 ** Math.floor(Math.log10(rough));
  const step = isBytes ? 2 ** Math.ceil(Math.log2(rough)) : unit * [1, 2, 5, 10].find((times) => times * unit >= rough);
  return Array.from({ length: Math.max(1, Math.ceil(most / step)) + 1 }, (_, at) => at * step);
}

/** The horizontal position of a moment on an axis that runs from the first of `times` to the last, from 0 to 100. */
export const place = (times, ms) => (100 * (ms - times[0])) / (times.at(-1) - times[0] || 1);

/** The labels below a chart: at most `count` round times in the local time zone. */
export function TimeAxis({ times, count = 4 }) {
  const rough = (times.at(-1) - times[0]) / count;
  const step = TICK_STEPS_MS.find((ms) => ms >= rough) ?? Math.ceil(rough / DAY_MS) * DAY_MS;
  const offset = (ms) => new Date(ms).getTimezoneOffset() * MINUTE_MS;
  const labels = [];
  for (let local = Math.ceil((times[0] - offset(times[0])) / step) * step; labels.length <= count; local += step) {
    const ms = local + offset(local);
    const show = local % DAY_MS === 0 ? format.day : step < MINUTE_MS ? format.clock : format.minute;
    labels.push({ left: place(times, ms), text: show(ms) });
  }
  // A label at the very end of the axis would stick out of the chart.
  const inside = labels.filter(({ left }) => left >= 3 && left <= 96);
  return html`<div class="time-axis">${inside.map(({ left, text }) => html`<small style=${{ left: `${left}%` }}>${text}</small>`)}</div>`;
}

/** Splits a series into runs of points at its missing values, so that no line is drawn across a gap. */
function runsOf(times, values, top) {
  const runs = [[]];
  values.forEach((value, at) => {
    if (value == null) runs.push([]);
    else runs.at(-1).push([place(times, times[at]), 100 - (100 * value) / top]);
  });
  return runs.filter((run) => run.length > 0);
}

/** The line through some runs. A run with a single point has no length, so it is drawn as a dot. */
function Runs({ runs }) {
  const path = (some) => some.map((run) => `M${run.join("L")}h0`).join("");
  return html`<path d=${path(runs)} /><path class="dots" d=${path(runs.filter((run) => run.length === 1))} />`;
}

/** A small chart without axes that shows the trend of one series. */
export function Sparkline({ times, values }) {
  const runs = runsOf(times, values, Math.max(0, ...values) * 1.1 || 1);
  return html`
    <svg class="line" viewBox="0 0 100 100" preserveAspectRatio="none" aria-hidden="true">
      <path class="area" d=${runs.map((run) => `M${run.join("L")}V100H${run[0][0]}z`).join("")} />
      <${Runs} runs=${runs} />
    </svg>`;
}

/**
 * A chart for each of the `SERIES` in `names`, with one line per member. `data` is a response of the `charts` call.
 * Pointing at one chart shows the values of that moment in all of them. `markMs` draws a vertical rule.
 */
export function Charts({ data, names, markMs }) {
  const [pointer, setPointer] = useState(null);
  return html`
    <div class="charts">
      ${names.map((name) => html`<${Chart} data=${data} name=${name} markMs=${markMs} pointer=${pointer} onPoint=${setPointer} />`)}
    </div>`;
}

function Chart({ data: { at_ms: times, members, events, quota_bytes }, name, markMs, pointer, onPoint }) {
  const { title, show } = SERIES[name];
  const lines = members
    .map((member, at) => ({ label: member.name, values: member.series?.[name], look: `member-${at % LINE_STYLES}` }))
    .filter(({ values }) => values);
  const most = Math.max(0, ...lines.map(({ values }) => Math.max(0, ...values)));
  const quota = name === "used_bytes" && quota_bytes;
  const isQuotaNear = quota && most >= quota * QUOTA_SHARE_MIN;
  const ticks = valueTicks(Math.max(most, isQuotaNear ? quota : 0), show === format.bytes);
  const height = (value) => ({ bottom: `${(100 * value) / ticks.at(-1)}%` });
  const left = (ms) => ({ left: `${Math.min(100, place(times, ms))}%` });

  const at = Math.round((pointer?.share ?? 1) * (times.length - 1));
  const ruleMs = pointer ? times[at] : markMs;
  const isPointedAt = (event) => Math.abs(Math.min(100, place(times, event.at_ms)) - 100 * pointer.share) < 2;
  const pointedEvents = pointer?.name === name ? events.filter(isPointedAt).slice(0, 4).reverse() : [];
  function point({ clientX, currentTarget }) {
    const box = currentTarget.getBoundingClientRect();
    onPoint({ name, share: Math.min(1, Math.max(0, (clientX - box.left) / box.width)) });
  }
  return html`
    <figure class="chart">
      <figcaption>
        <strong>${title}</strong>
        ${quota && html`<span class="muted">Quota ${format.bytes(quota)}${!isQuotaNear && ", far above this chart"}</span>`}
        <span class="muted end">${pointer && format.clock(times[at])}</span>
      </figcaption>
      <div class="plot" aria-hidden="true" onPointerMove=${point} onPointerLeave=${() => onPoint(null)}>
        ${ticks.map((value) => html`<div class="level" style=${height(value)}><small>${value ? show(value) : 0}</small></div>`)}
        ${isQuotaNear && html`<div class="level quota" style=${height(quota)}><span>Quota</span></div>`}
        ${events.map((event) => html`<div class="moment" style=${left(event.at_ms)}><${Mark} tone=${event.severity} /></div>`)}
        <svg class="line" viewBox="0 0 100 100" preserveAspectRatio="none">
          ${lines.map(({ values, look }) => html`<g class=${look}><${Runs} runs=${runsOf(times, values, ticks.at(-1))} /></g>`)}
        </svg>
        ${ruleMs >= times[0] && html`<div class="moment rule" style=${left(ruleMs)} />`}
        ${
          pointedEvents.length > 0 &&
          html`<div class="tip">${pointedEvents.map((event) => html`<p>${format.clock(event.at_ms)} ${event.text}</p>`)}</div>`
        }
        <${TimeAxis} times=${times} />
      </div>
      <ul class="legend">
        ${lines.map(
          ({ label, values, look }) => html`
          <li><svg class="line ${look}" aria-hidden="true"><path d="M1 5h20" /></svg>${label} <b>${show(values[at])}</b></li>`,
        )}
      </ul>
    </figure>`;
}

/** A stacked bar that shows values as shares of `total`. Screen readers skip it, so also give the numbers as text. */
export const Bar = ({ values, total, look = "" }) => html`
  <div class="bar ${look}" aria-hidden="true">
    ${values.map((value, at) => value > 0 && html`<i class="part-${at % 5}" style=${{ width: `${(100 * value) / total}%` }} />`)}
  </div>`;

/** A bar with its legend. `parts` is a list of pairs of a name and a value. */
export const Breakdown = ({ parts, total, show, look }) => html`
  <div class="breakdown">
    <${Bar} values=${parts.map(([, value]) => value)} total=${total} look=${look} />
    <ul class="legend">
      ${parts.map(([name, value], at) => html`<li><i class="part-${at % 5}" />${name} <b>${show(value)}</b></li>`)}
    </ul>
  </div>`;

/**
 * Bars that break request latency down by stage, all drawn to the same scale.
 * @param {{rows: {name: string, parts: [string, number][]}[]}} props The values are milliseconds.
 */
export function Stages({ rows }) {
  const sums = rows.map(({ parts }) => parts.reduce((sum, [, ms]) => sum + ms, 0));
  return html`
    <ul class="list">
      ${rows.map(
        ({ name, parts }, at) => html`
        <li class="stages">
          <div><strong>${name}</strong><small>${format.latency(sums[at])}</small></div>
          <${Breakdown} parts=${parts} total=${Math.max(...sums)} show=${format.latency} />
        </li>`,
      )}
    </ul>`;
}
