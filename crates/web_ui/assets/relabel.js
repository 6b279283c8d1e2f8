// How relabelling made a target's labels of what was discovered, or dropped it: rule by rule.

import { api, el, errorNote } from "./base.js";
import { empty, pill } from "./parts.js";
import { badgesOf, labelName, quoted } from "./series.js";

const ruleText = (rule) => Object.entries(rule).map(([name, value]) => `${name}: ${Array.isArray(value) ? `[${value.join(", ")}]` : quoted(String(value))}`).join(", ");

/** What a rule changed. */
function changes(before, after) {
  const gone = Object.keys(before).filter((name) => !Object.hasOwn(after, name)).map((name) => `without ${labelName(name)}`);
  const set = Object.entries(after).filter(([name, value]) => before[name] !== value).map(([name, value]) => `${labelName(name)}=${quoted(value)}`);
  return [...set, ...gone];
}

/** The rules of a job, each with what it did to the target. */
async function steps({ scrapePool, discoveredLabels }) {
  const { data } = await api("targets/relabel_steps", { scrapePool, labels: JSON.stringify(discoveredLabels) });
  if (!data.steps.length) return empty("This job has no relabel_configs.");
  let before = discoveredLabels;
  const lines = [];
  for (const { rule, output, keep } of data.steps) {
    const changed = keep ? changes(before, output) : [];
    const does = keep ? (changed.length ? badgesOf(changed) : "no change") : pill("warn", "drops the target");
    lines.push(el("li", {}, el("span", { class: "mono soft" }, ruleText(rule)), el("div", {}, does)));
    if (!keep) break;
    before = output;
  }
  return el("ol", { class: "steps" }, lines);
}

/** A button that shows the steps of a target below its row, and hides them again. */
export function stepsButton(target) {
  let row = null;
  const button = el("button", { type: "button", class: "small", "aria-expanded": "false", async onclick() {
    if (row) {
      row.remove();
      row = null;
    } else {
      const place = el("td", { colspan: 3 });
      row = el("tr", {}, place);
      button.closest("tr").after(row);
      place.append(await steps(target).catch((error) => errorNote(error)));
    }
    button.setAttribute("aria-expanded", String(row !== null));
  } }, "Steps");
  return button;
}
