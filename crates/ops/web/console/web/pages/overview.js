/** @file Overview: whether there is a problem, and what to do about it. */
import { LIVE_MS, useQuery } from "../lib/api.js";
import * as format from "../lib/format.js";
import { html } from "../lib/html.js";
import { app } from "../lib/state.js";
import { SERIES, Sparkline } from "../parts/charts.js";
import { FindingList } from "../parts/findings.js";
import { Icon } from "../parts/icon.js";
import { Events, Members } from "../parts/members.js";
import { Card, Command, Fold, Loaded, Time } from "../parts/ui.js";

const FINDINGS_MAX = 5;

/** The page `#/`. */
export function Overview() {
  const query = useQuery("overview", {}, { everyMs: LIVE_MS });
  return html`
    <${Loaded} query=${query}>
      ${(data) => html`
        <div class="verdict ${data.verdict.is_outage ? "outage" : ""}">
          <div class="emblem ${data.verdict.state}"><${Icon} name=${data.verdict.state} /></div>
          <div><h1>${data.verdict.text}</h1><p class="muted">${data.verdict.detail}</p></div>
          <small>Checked at <${Time} ms=${data.checked_ms} /></small>
        </div>
        <${Findings} ...${data} />
        ${data.is_empty && !data.verdict.is_outage && html`<${FirstSteps} />`}
        ${data.figures && html`<${Figures} ...${data} />`}
        <${Card} title="Members"><${Members} members=${data.members} /><//>
        <${Card} title="Recent events" tools=${html`<a href="#/cluster">All events</a>`}><${Events} events=${data.events} /><//>`}
    <//>`;
}

function Findings({ findings, passed, verdict }) {
  // List only the first finding of each check up front, so that a problem on every member doesn't hide the others.
  const firsts = findings.filter((finding) => finding === findings.find(({ check }) => check === finding.check));
  const urgent = firsts.filter(({ severity }) => severity !== "note").slice(0, FINDINGS_MAX);
  const rest = findings.filter((finding) => !urgent.includes(finding));
  const noun = rest.every(({ severity }) => severity === "note") ? "note" : "more finding";
  return html`
    <${Card} title=${urgent.length ? "Needs attention" : "Nothing needs attention"} hint="${format.plural(passed, "check")} passed">
      ${urgent.length > 0 && html`<${FindingList} findings=${urgent} isFirstOpen=${verdict.is_outage} />`}
      ${rest.length > 0 && html`<${Fold} summary=${format.plural(rest.length, noun)}><${FindingList} findings=${rest} /><//>`}
    <//>`;
}

const FirstSteps = () => html`
  <${Card} title="Write your first key" hint="Any etcd client can connect in the same way">
    <div class="padded"><${Command} text="${app.session.ctl} put greeting hello" /></div>
  <//>`;

function Figures({ figures: current, series, space }) {
  const figures = { ...current, write_p99_ms: series.write_p99_ms.at(-1) };
  const share = space?.quota_bytes ? `${format.percent(figures.used_bytes / space.quota_bytes)} of quota` : null;
  const forecast = space?.full_in_ms ? `full in ${format.seconds(space.full_in_ms / 1000)}` : null;
  const isFailing = (name) => name === "errors" && figures.errors > figures.writes;
  const tile = ([name, { title, show, href }]) =>
    href &&
    html`
    <a class="tile ${isFailing(name) ? "failing" : ""}" href=${href}>
      <small>${title}</small>
      <div><b>${show(figures[name])}</b>${name === "used_bytes" && html`<small>${forecast ?? share}</small>`}</div>
      ${series.at_ms.length > 1 && html`<${Sparkline} times=${series.at_ms} values=${series[name]} />`}
    </a>`;
  const hint =
    series.at_ms.length > 1 ? `Now, and over the last ${format.age(series.at_ms[0])}` : "Measured every 10 s";
  const foot = current.without.length > 0 && `The current figures don't include ${current.without.join(", ")}.`;
  return html`
    <${Card} title="Cluster load" hint=${hint} foot=${foot}>
      <div class="tiles">${Object.entries(SERIES).map(tile)}</div>
    <//>`;
}
