// @ts-check
// The buttons that edit and delete what users have stored: rule groups, SLOs and mappings.

import { api, el, errorNote } from "./base.js";
import { editWarnings, regionChoice, sharing } from "./region_choice.js";
import { fetchAsTenant } from "./tenant.js";
import { disabledWithout } from "./user.js";

/**
 * @typedef {object} Stored
 * @property {string} name
 * @property {string} role That which changes it.
 * @property {string} [formUrl] The page with the form that made it.
 * @property {{load: () => Promise<string>, store: (text: string, regions: string) => Promise<any>}} [yaml]
 * @property {string[]} [checked] Its regions, if it is known to be shared.
 * @property {() => Promise<unknown>} remove
 */

/**
 * Sends a request to the rule group API. Returns the text that GET has read, or else the decoded response. Throws the
 * server's message if it fails.
 * @param {string} method
 * @param {string[]} path The namespace, and the group unless the body has it.
 * @param {string} [body]
 * @param {string} [regions]
 */
export async function requestRuleGroup(method, path, body, regions) {
  const query = regions ? `?${new URLSearchParams({ regions })}` : "";
  const response = await fetchAsTenant(`config/v1/rules/${path.map(encodeURIComponent).join("/")}${query}`, {
    method,
    body,
  });
  const text = await response.text();
  if (!response.ok) throw new Error(text.startsWith("{") ? JSON.parse(text).error : text.trim());
  return method === "GET" ? text : JSON.parse(text);
}

/** @returns {Promise<{groups: {namespace: string, name: string}[], slos: Record<string, string>}>} */
export const loadStoredRules = async () => (await api("stored_rules")).data;

/** The namespace of the groups that the alert editor stores. */
export const EDITOR_NAMESPACE = "web-ui";

/**
 * The choices of the alert editor in the text of a rule or an SLO that it has made.
 * @param {string} text
 */
export function choicesIn(text) {
  const query = /\/new-alert\?([\w%.*+=&-]*)/.exec(text)?.[1];
  return query ? new URLSearchParams(query) : undefined;
}

/**
 * A copy has the link of its original, so the address takes neither the name nor the tenant from there.
 * @param {string} edit
 * @param {string} text
 */
function formUrlOf(edit, text) {
  const template = choicesIn(text)?.get("template");
  return template ? `new-alert?${new URLSearchParams({ template, edit })}` : undefined;
}

/**
 * @param {string} namespace
 * @param {{name: string, rules: {annotations?: Record<string, string>}[]}} group
 * @returns {Stored}
 */
export const storedGroup = (namespace, { name, rules }) => ({
  name,
  role: "rules",
  formUrl:
    namespace === EDITOR_NAMESPACE && rules.length === 1 ? formUrlOf(name, rules[0].annotations?.rule_url ?? "") : undefined,
  yaml: {
    load: () => requestRuleGroup("GET", [namespace, name]),
    store: (text, regions) => requestRuleGroup("POST", [namespace], text, regions),
  },
  remove: () => requestRuleGroup("DELETE", [namespace, name]),
});

/**
 * @param {string} id
 * @param {string} text
 * @returns {Stored}
 */
export const storedSlo = (id, text) => ({
  name: id,
  role: "rules",
  formUrl: formUrlOf(id, text),
  yaml: { load: async () => text, store: (slo, regions) => api("slos", { slo, regions }, { method: "POST" }) },
  remove: () => api("slos", { id }, { method: "DELETE" }),
});

/**
 * Opens a dialog that stays open, if its action fails or returns warnings, and shows them.
 * @param {{title: string, content: unknown, confirm: string, action: () => Promise<any>}} dialog
 * @param {() => unknown} changed
 */
function openDialog({ title, content, confirm, action }, changed) {
  const failure = el("div");
  async function run() {
    button.disabled = true;
    try {
      const warnings = editWarnings((await action())?.warnings);
      failure.replaceChildren(...warnings);
      cancel.textContent = "Close";
      if (!warnings.length) dialog.close();
      changed();
    } catch (error) {
      failure.replaceChildren(errorNote(error));
      button.disabled = false;
    }
  }
  const button = el("button", { type: "button", class: "main", onclick: run }, confirm);
  const cancel = el("button", { type: "button", onclick: () => dialog.close() }, "Cancel");
  const dialog = el(
    "dialog",
    { "aria-label": title, onclose: () => dialog.remove() },
    el("h2", {}, title),
    content,
    failure,
    el("div", { class: "actions" }, cancel, button),
  );
  document.body.append(dialog);
  dialog.showModal();
  return { failure, button };
}

/**
 * @param {string} name
 * @param {NonNullable<Stored["yaml"]>} yaml
 * @param {() => unknown} changed
 * @param {string[]} [checked]
 */
export async function editYaml(name, { load, store }, changed, checked) {
  const regions = regionChoice(checked);
  const text = el("textarea", { class: "yaml-editor mono", spellcheck: "false", "aria-label": "YAML" });
  const content = [text, el("p", { class: "hint" }, "Under another name, it is stored as a copy."), regions.node];
  const { failure, button } = openDialog(
    { title: `Edit ${name}`, content, confirm: "Store", action: () => store(text.value, regions.value()) },
    changed,
  );
  button.disabled = true;
  try {
    text.value = await load();
    button.disabled = false;
  } catch (error) {
    failure.replaceChildren(errorNote(error));
  }
}

/**
 * @param {Stored} stored
 * @param {() => unknown} changed
 */
export function storedButtons({ name, role, formUrl, yaml, remove, checked }, changed) {
  /** @type {(text: string, onclick: () => unknown) => HTMLElement} */
  const button = (text, onclick) =>
    el("button", { type: "button", class: "small", "data-key": `${text} ${name}`, onclick, ...disabledWithout(role) }, text);
  const deletion = {
    title: `Delete ${name}?`,
    content: el("p", {}, "This cannot be undone.", sharing.regions.length ? " If it is shared, all regions delete it." : ""),
    confirm: "Delete",
    action: remove,
  };
  return el(
    "span",
    { class: "stored-buttons" },
    formUrl && el("a", { class: "button-link", href: formUrl }, "Edit"),
    yaml && button(formUrl ? "Edit YAML" : "Edit", () => editYaml(name, yaml, changed, checked)),
    button("Delete", () => openDialog(deletion, changed)),
  );
}
