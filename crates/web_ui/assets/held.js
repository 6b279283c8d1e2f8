// @ts-check
// Rules and alerts that keep their state because samples are missing after an outage.

import { api, el, errorNote, note, regions } from "./base.js";
import { counted } from "./parts.js";
import { disabledWithout } from "./user.js";

/** @typedef {{rules: {name: string, held?: string}[]}} Group */

const MAX_NAMES = 5;
/** A wait after an outage that has ended. The first group has the outage's times. */
const ENDABLE =
  /((?:from \S+ )?until \d\S+); (?:rules wait for senders until|evaluations are skipped until|no alert resolves until) /;
const CONFIRMATION =
  "End the wait for all rules of this tenant? Alerts may then start or resolve because samples are still missing.";

/**
 * One sentence for each reason why rules are held. A held rule may have no alert to show it on.
 * @param {Group[]} groups
 */
export function describeHeldRules(groups) {
  const held = groups.flatMap(({ rules }) => rules).filter((rule) => rule.held);
  return [...Map.groupBy(held, (rule) => rule.held)].map(([reason, rules]) => {
    const names = [...new Set(rules.map(({ name }) => name))];
    const shown = names.slice(0, MAX_NAMES).join(", ") + (names.length > MAX_NAMES ? ", …" : "");
    return `${counted(rules.length, "rule")} held (${shown}): ${reason}`;
  });
}

/**
 * The times of the outage whose wait `text` describes, if an operator can end that wait.
 * @param {string} text
 */
const endableOutage = (text) => ENDABLE.exec(text)?.[1];

/** The sentences about this cluster's own rules. A failure only hides a button, so it must not fail the page. */
async function describeOwnHeldRules() {
  const response = await api("rules", { own: true, type: "alert", exclude_alerts: true }).catch(() => null);
  return describeHeldRules(response?.data.groups ?? []);
}

/**
 * The sentences about held rules, and whether this cluster can end each wait. It cannot end that of another region.
 * @param {Group[]} groups
 */
export async function loadHolds(groups) {
  const texts = describeHeldRules(groups);
  const own = regions.names.length > 0 && texts.some(endableOutage) ? await describeOwnHeldRules() : texts;
  const outages = new Set(own.map(endableOutage).filter(Boolean));
  return texts.map((text) => ({ text, canEnd: outages.has(endableOutage(text)) }));
}

/** Ends the wait of the tenant's rules if the user confirms that. Returns whether it did. */
export async function endWaitIfConfirmed() {
  if (!window.confirm(CONFIRMATION)) return false;
  await api("rules_end_wait", {}, { method: "POST" });
  return true;
}

/**
 * @param {HTMLElement} outcome Gets the result. It must outlast a redraw of the button.
 * @param {() => unknown} changed
 */
export function endWaitButton(outcome, changed) {
  async function onclick() {
    button.disabled = true;
    try {
      if (await endWaitIfConfirmed()) {
        outcome.replaceChildren(note("info", "The wait has ended. Rules are released at their next evaluation."));
        changed();
      }
    } catch (error) {
      outcome.replaceChildren(errorNote(error));
    }
    button.disabled = false;
  }
  const attributes = { type: "button", class: "small", "data-key": "end the wait", onclick, ...disabledWithout("rules") };
  const button = el("button", attributes, "End the wait");
  return button;
}
