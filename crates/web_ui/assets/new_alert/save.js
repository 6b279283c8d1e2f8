// @ts-check
// The last step of the alert editor: stores a rule group through the rule API, or offers an SLO's file.

import { api, el, errorNote, note } from "../base.js";
import { card, copyButton } from "../parts.js";
import { disabledWithout } from "../user.js";
import { ruleFileYaml } from "./files.js";

/** The namespace of the groups that the editor stores. */
export const NAMESPACE = "web-ui";

/**
 * Throws the server's message if the request fails.
 * @param {string} method
 * @param {string} path
 * @param {string} [body]
 */
async function changeGroup(method, path, body) {
  const response = await fetch(`config/v1/rules/${NAMESPACE}${path}`, { method, body });
  const text = await response.text();
  if (!response.ok) throw new Error(text.startsWith("{") ? JSON.parse(text).error : text.trim());
}

/** @param {string} text */
const yamlBlock = (text) => el("pre", { class: "text", tabindex: 0 }, text);

/**
 * @param {string} name
 * @param {string} group
 */
export function storeCard(name, group) {
  const path = `/${encodeURIComponent(name)}`;
  const status = el("div", { role: "status" });

  /**
   * @param {string} text
   * @param {string} style
   * @param {() => Promise<Node>} action Returns its outcome.
   */
  const button = (text, style, action) =>
    el(
      "button",
      {
        type: "button",
        class: style,
        ...disabledWithout("rules"),
        onclick: async () => status.replaceChildren(await action().catch(errorNote)),
      },
      text,
    );

  async function remove() {
    await changeGroup("DELETE", path);
    return note("info", `${name} is deleted.`);
  }
  async function replace() {
    await changeGroup("POST", "", group);
    const link = el("a", { href: `rules?${new URLSearchParams({ search: name })}` }, "Show the rule");
    return note("info", `${name} is stored, and all nodes have it. `, link, " ", button("Delete", "small", remove));
  }
  async function create() {
    // Without `own`, a node with regions prefixes the namespace with a region, and the filter finds nothing.
    const { data } = await api("rules", { "file[]": NAMESPACE, "rule_group[]": name, exclude_alerts: true, own: true });
    if (!data.groups.length) return replace();
    return note(
      "warn",
      `${name} exists already. Choose another name, or `,
      button("Replace", "small", replace),
      " ",
      button("Delete", "small", remove),
    );
  }

  const file = ruleFileYaml(group);
  const actions = el(
    "div",
    { class: "controls" },
    button("Store alert", "main", create),
    el("span", {}, "or add it to a rule file: ", copyButton(file)),
  );
  return card("Save", actions, status, yamlBlock(file));
}

/** @param {{fileName: string, text: string}} file */
export function sloFileCard({ fileName, text }) {
  function download() {
    const href = URL.createObjectURL(new Blob([text], { type: "application/yaml" }));
    el("a", { href, download: fileName }).click();
  }
  const button = el("button", { type: "button", class: "main", onclick: download }, `Download ${fileName}`);
  const steps = el("span", {}, "List the file in ", el("code", {}, "isobar.slo_files"), " and reload. ", copyButton(text));
  return card("Save", el("div", { class: "controls" }, button, steps), yamlBlock(text));
}
