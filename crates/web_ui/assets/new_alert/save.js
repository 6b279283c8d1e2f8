// @ts-check
// The last step of the alert editor: stores a rule group or an SLO.

import { api, el, errorNote, note, visible } from "../base.js";
import { card, copyButton } from "../parts.js";
import { editWarnings, regionChoice } from "../region_choice.js";
import { EDITOR_NAMESPACE, loadStoredRules, requestRuleGroup, storedGroup, storedSlo } from "../stored.js";
import { replaceParams } from "../tenant.js";
import { disabledWithout } from "../user.js";
import { ruleFileYaml } from "./files.js";

/**
 * @typedef {object} Storable
 * @property {string} name
 * @property {string} text
 * @property {string} file The same as a file.
 * @property {string} listUrl The page that lists it.
 * @property {() => Promise<string[]>} loadNames Of what is stored of its kind.
 * @property {(regions: string) => Promise<{warnings?: string[]}>} store
 * @property {(name: string) => Promise<unknown>} remove
 */

/**
 * @param {string} name
 * @param {string} group
 * @returns {Storable}
 */
export const storableAlert = (name, group) => ({
  name,
  text: group,
  file: ruleFileYaml(group),
  listUrl: `rules?${new URLSearchParams({ search: name })}`,
  loadNames: async () =>
    (await loadStoredRules()).groups.flatMap((stored) => (stored.namespace === EDITOR_NAMESPACE ? stored.name : [])),
  store: (regions) => requestRuleGroup("POST", [EDITOR_NAMESPACE], group, regions),
  remove: (other) => storedGroup(EDITOR_NAMESPACE, { name: other, rules: [] }).remove(),
});

/**
 * @param {{id: string, text: string}} slo
 * @returns {Storable}
 */
export const storableSlo = ({ id, text }) => ({
  name: id,
  text,
  file: text,
  listUrl: "slos",
  loadNames: async () => Object.keys((await loadStoredRules()).slos),
  store: (regions) => api("slos", { slo: text, regions }, { method: "POST" }),
  remove: (other) => storedSlo(other, "").remove(),
});

/** @param {string | null} name */
function setEdited(name) {
  const params = new URLSearchParams(location.search);
  if (name) params.set("edit", name);
  else params.delete("edit");
  replaceParams(params);
}

/**
 * The card with the button. It stays in the page, so that a click that also ends an edit of a field is not lost.
 * @param {string} title Of the button.
 * @param {() => Promise<Storable | undefined>} loadCurrent Waits for the latest edit; undefined if the form is incomplete.
 */
export function saveCard(title, loadCurrent) {
  const [status, asFile, text] = [el("div", { role: "status" }), el("span"), el("pre", { class: "text", tabindex: 0 })];
  const regions = regionChoice();

  /** @type {(label: string, style: string, action: () => Promise<Node>) => HTMLElement} */
  const button = (label, style, action) => {
    const onclick = async () => status.replaceChildren(await action().catch(errorNote));
    return el("button", { type: "button", class: style, ...disabledWithout("rules"), onclick }, label);
  };
  /** @type {(storable: Storable, name: string) => HTMLElement} */
  const deleteButton = (storable, name) =>
    button(name === storable.name ? "Delete" : `Delete ${name}`, "small", async () => {
      await storable.remove(name);
      return note("info", `${name} is deleted.`);
    });

  /** @type {(storable: Storable, previous?: string) => Promise<Node>} */
  async function store(storable, previous) {
    const { name, listUrl } = storable;
    const warnings = editWarnings((await storable.store(regions.value())).warnings);
    setEdited(name);
    const leftOver = previous && [" Its earlier version is still there. ", deleteButton(storable, previous)];
    const stored = note(
      "info",
      `${name} is stored${warnings.length ? "" : ", and all nodes have it"}. `,
      el("a", { href: listUrl }, "Show it"),
      " ",
      deleteButton(storable, name),
      leftOver || null,
    );
    return el("div", {}, stored, warnings);
  }

  async function storeCurrent() {
    const storable = await loadCurrent();
    if (!storable) return note("warn", "Nothing was stored, because the form above is incomplete.");
    const [{ name }, edited, names] = [
      storable,
      new URLSearchParams(location.search).get("edit"),
      await storable.loadNames(),
    ];
    if (name === edited) return store(storable);
    if (!names.includes(name)) {
      return store(
        storable,
        names.find((other) => other === edited),
      );
    }
    return note(
      "warn",
      `${name} exists already. Choose another name, or `,
      button("Replace", "small", () => store(storable)),
      " ",
      deleteButton(storable, name),
    );
  }

  const node = card(
    "Save",
    el("div", { class: "controls" }, button(title, "main", storeCurrent), regions.node, asFile),
    status,
    text,
  );
  return {
    node,
    /** @param {Storable | undefined} storable */
    show(storable) {
      node.hidden = !storable;
      text.replaceChildren(visible(storable?.file ?? ""));
      asFile.replaceChildren(...(storable ? ["or add it to a file: ", copyButton(storable.file)] : []));
    },
  };
}
