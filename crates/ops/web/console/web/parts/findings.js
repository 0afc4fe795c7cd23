/** @file The findings of the checks, with the steps that resolve them. */
import * as format from "../lib/format.js";
import { html, useState } from "../lib/html.js";
import { link, prefixLink, route } from "../lib/route.js";
import { Icon } from "./icon.js";
import { Command, Link, Mark, Prose, Time } from "./ui.js";

/** A list of findings. With `isFirstOpen`, the steps of the first one are shown without a click. */
export const FindingList = ({ findings, isFirstOpen }) => html`
  <ul class="list">
    ${findings.map(
      (finding, at) => html`
      <${Finding} key=${finding.check + finding.member} isUrgent=${isFirstOpen && at === 0} ...${finding} />`,
    )}
  </ul>`;

/** Matches a command's explanation if it says when or where to run it. The others say what it does ("shows the reason"). */
const CIRCUMSTANCE = /^(if|only|once|when|after|on|where|with|to) /;

/** The explanation comes before the command, because it often says when it would be wrong to run the command. */
function Step({ command, text }) {
  if (!command) return html`<li><${Prose} text=${text} /></li>`;
  const sentence = CIRCUMSTANCE.test(text) ? `Run this ${text}` : format.capital(text);
  return html`
    <li>
      ${text && html`<p><${Prose} text=${sentence + (text.includes(". ") ? "." : ":")} /></p>`}
      <${Command} text=${command} />
    </li>`;
}

function Finding({ severity, text, growth, steps, page, isUrgent }) {
  const [choice, setChoice] = useState(null);
  const isOpen = choice ?? Boolean(isUrgent);
  const prefix = growth && html`<${Link} class="mono" href=${prefixLink(growth.prefix)}>${growth.prefix.text}<//>`;
  return html`
    <li class="finding">
      <${Mark} tone=${severity} />
      <div>
        <p><${Prose} text=${text} /></p>
        ${
          growth &&
          html`
          <p class="muted">${prefix} grew most: ${format.growth(growth.bytes)} since <${Time} ms=${growth.since_ms} />.</p>`
        }
      </div>
      <button class="link" aria-expanded=${isOpen} onClick=${() => setChoice(!isOpen)}>What to do<${Icon} name="down" /></button>
      ${
        isOpen &&
        html`
        <div class="advice">
          <ol class="steps">${steps.map(Step)}</ol>
          ${page !== route().page && html`<a class="button" href=${link(page)}>Show in ${format.capital(page)}</a>`}
        </div>`
      }
    </li>`;
}
