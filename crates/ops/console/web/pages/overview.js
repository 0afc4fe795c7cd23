/** @file Overview: whether there is a problem, and what to do about it. */
import { LIVE_MS, useQuery } from "../lib/api.js";
import * as format from "../lib/format.js";
import { html, useState } from "../lib/html.js";
import { link, prefixLink } from "../lib/route.js";
import { app } from "../lib/state.js";
import { Line, SERIES } from "../parts/charts.js";
import { Icon } from "../parts/icon.js";
import { Events, Members } from "../parts/members.js";
import { Card, Command, Fold, Link, Loaded, Mark, Time } from "../parts/ui.js";

const FINDINGS_MAX = 5;

/** The page `#/`. */
export function Overview() {
  const query = useQuery("overview", {}, { everyMs: LIVE_MS });
  return html`
    <${Loaded} query=${query}>
      ${(data) => html`
        <div class="verdict">
          <div class="emblem ${data.verdict.state}"><${Icon} name=${data.verdict.state} /></div>
          <div><h1>${data.verdict.text}</h1><p class="muted">${data.verdict.detail}</p></div>
          <small>Checked at <${Time} ms=${data.checked_ms} /></small>
        </div>
        <${Findings} ...${data} />
        ${data.is_empty && data.verdict.has_quorum && html`<${FirstSteps} />`}
        ${data.figures && html`<${Figures} ...${data} />`}
        <${Card} title="Members"><${Members} members=${data.members} /><//>
        <${Card} title="Recent events" tools=${html`<a href="#/cluster">All events</a>`}><${Events} events=${data.events} /><//>`}
    <//>`;
}

function Findings({ findings, passed }) {
  // List only the first finding of each check up front, so that a problem on every member doesn't hide the others.
  const firsts = findings.filter((finding) => finding === findings.find(({ check }) => check === finding.check));
  const urgent = firsts.filter(({ severity }) => severity !== "note").slice(0, FINDINGS_MAX);
  const rest = findings.filter((finding) => !urgent.includes(finding));
  const noun = rest.every(({ severity }) => severity === "note") ? "note" : "more finding";
  const list = (some) => html`
    <ul class="list">${some.map((finding) => html`<${Finding} key=${finding.check + finding.member} ...${finding} />`)}</ul>`;
  return html`
    <${Card} title=${urgent.length ? "Needs attention" : "Nothing needs attention"} hint="${format.plural(passed, "check")} passed">
      ${urgent.length > 0 && list(urgent)}
      ${rest.length > 0 && html`<${Fold} summary=${format.plural(rest.length, noun)}>${list(rest)}<//>`}
    <//>`;
}

function Finding({ severity, text, growth, steps, page }) {
  const [isOpen, setOpen] = useState(false);
  const prefix = growth && html`<${Link} class="mono" href=${prefixLink(growth.prefix)}>${growth.prefix.text}<//>`;
  const step = ({ command, text }) => html`
    <li>${command ? html`<${Command} text=${command} /><small>${format.capital(text)}</small>` : text}</li>`;
  return html`
    <li class="finding">
      <${Mark} tone=${severity} />
      <div>
        <p>${text}</p>
        ${
          growth &&
          html`
          <p class="muted">${prefix} grew most: ${format.growth(growth.bytes)} since <${Time} ms=${growth.since_ms} />.</p>`
        }
      </div>
      <button class="link" aria-expanded=${isOpen} onClick=${() => setOpen(!isOpen)}>What to do<${Icon} name="down" /></button>
      ${
        isOpen &&
        html`
        <div class="advice">
          <ol class="steps">${steps.map(step)}</ol>
          <a class="button" href=${link(page)}>Show in ${format.capital(page)}</a>
        </div>`
      }
    </li>`;
}

const FirstSteps = () => html`
  <${Card} title="Write your first key" hint="Any etcd client can connect in the same way">
    <div class="padded"><${Command} text="${app.session.ctl} put greeting hello" /></div>
  <//>`;

function Figures({ figures: sampled, members, series, space }) {
  // Take the size from the member table, which is newer than the sample, so that the page shows only one number.
  const figures = { ...sampled, used_bytes: members.find((member) => member.is_self)?.used_bytes };
  const share = space?.quota_bytes ? `${format.percent(space.used_bytes / space.quota_bytes)} of quota` : null;
  const forecast = space?.full_in_ms ? `full in ${format.seconds(space.full_in_ms / 1000)}` : null;
  const tile = ([name, { title, show, href }]) =>
    href &&
    html`
    <a class="tile" href=${href}>
      <small>${title}</small>
      <div><b>${show(figures[name])}</b>${name === "used_bytes" && html`<small>${forecast ?? share}</small>`}</div>
      ${series.at_ms.length > 1 && html`<${Line} times=${series.at_ms} values=${series[name]} />`}
    </a>`;
  const hint =
    series.at_ms.length > 1 ? `Now, and over the last ${format.age(series.at_ms[0])}` : "Measured every 10 s";
  return html`
    <${Card} title="Load on ${app.session.member.name}" hint=${hint}>
      <div class="tiles">${Object.entries(SERIES).map(tile)}</div>
    <//>`;
}
