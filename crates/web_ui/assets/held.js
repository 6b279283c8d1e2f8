// @ts-check
// Rules and alerts that keep their state because samples are missing after an outage.

import { counted } from "./parts.js";

const MAX_NAMES = 5;

/**
 * One sentence for each reason why rules are held. A held rule may have no alert to show it on.
 * @param {{rules: {name: string, held?: string}[]}[]} groups
 */
export function describeHeldRules(groups) {
  const held = groups.flatMap(({ rules }) => rules).filter((rule) => rule.held);
  return [...Map.groupBy(held, (rule) => rule.held)].map(([reason, rules]) => {
    const names = [...new Set(rules.map(({ name }) => name))];
    const shown = names.slice(0, MAX_NAMES).join(", ") + (names.length > MAX_NAMES ? ", …" : "");
    return `${counted(rules.length, "rule")} held (${shown}): ${reason}`;
  });
}
