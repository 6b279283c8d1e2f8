// @ts-check
// The controls that save and delete a tenant's dashboards: from a file, or from the panels of the query page.

import { api, el, errorNote, note } from "./base.js";
import { exported } from "./dashboard/build.js";
import { editWarnings, regionChoice } from "./region_choice.js";
import { fetchAsTenant, withTenant } from "./tenant.js";
import { disabledWithout } from "./user.js";

const ROLE = "dashboards";

/**
 * Names the dashboard whose UID is taken. A copy of a dashboard keeps its UID, so it can be an unrelated one.
 * @param {string} error The server's message, which quotes the UID with Rust's escapes.
 */
export async function describeConflict(error) {
  const uid = (/uid "(.*)" exists/.exec(error)?.[1] ?? "").replace(/\\(?:u\{(\w+)\}|(.))/g, (_, code, sign) =>
    code ? String.fromCodePoint(parseInt(code, 16)) : sign,
  );
  /** @type {{uid: string, title: string}[]} */
  const dashboards = (await api("dashboards")).data;
  const title = dashboards.find((dashboard) => dashboard.uid === uid)?.title;
  return `${title ? `The dashboard “${title}”` : "A dashboard"} exists already with the UID “${uid}”.`;
}

/**
 * Saves a dashboard and opens it. If its UID is taken, `status` offers to replace that dashboard.
 * @param {string} name The UID and title of a dashboard that has none.
 * @param {BodyInit} body
 * @param {HTMLElement} status
 * @param {string} regions
 */
async function saveAndOpen(name, body, status, regions, overwrite = false) {
  try {
    const response = await fetchAsTenant(
      `api/v1/dashboards?${new URLSearchParams({ name, overwrite: String(overwrite), ...(regions && { regions }) })}`,
      {
        method: "POST",
        body,
      },
    );
    const text = await response.text();
    const {
      data,
      warnings,
      error = `${response.status}: ${text}`,
    } = text.startsWith("{") ? JSON.parse(text) : { data: null };
    if (warnings) return status.replaceChildren(note("info", `${name} is saved.`), ...editWarnings(warnings));
    if (response.ok) return location.assign(withTenant(`dashboards?${new URLSearchParams({ uid: data.uid })}`));
    if (!error.includes("overwrite=true")) throw new Error(`${name}: ${error}`);
    const replace = el(
      "button",
      { type: "button", class: "small", onclick: () => saveAndOpen(name, body, status, regions, true) },
      "Replace",
    );
    status.replaceChildren(note("warn", `${await describeConflict(error)} Replace it with “${name}”? `, replace));
  } catch (error) {
    status.replaceChildren(errorNote(error));
  }
}

/**
 * A button that is disabled once the user turns out to lack the role.
 * @param {string} text
 * @param {() => unknown} onclick
 */
function changeButton(text, onclick, style = "") {
  const button = el("button", { type: "button", class: style, onclick }, text);
  Object.assign(button, disabledWithout(ROLE));
  return button;
}

export function uploadControl() {
  const status = el("div", { role: "status" });
  const regions = regionChoice();
  async function upload() {
    const [file] = input.files;
    await saveAndOpen(file.name, file, status, regions.value());
    // Choosing the same file again, after correcting it, must count as a change.
    input.value = "";
  }
  const input = el("input", { type: "file", accept: ".json,application/json", hidden: true, onchange: upload });
  return {
    controls: el(
      "span",
      {},
      input,
      changeButton("Upload a dashboard", () => input.click()),
      " ",
      regions.node,
    ),
    status,
  };
}

/**
 * The buttons of a saved dashboard in the list. Deleting takes a second click.
 * @param {string} uid
 * @param {HTMLElement} status
 */
export function savedDashboardButtons(uid, status) {
  const showError = (/** @type {Error} */ error) => status.replaceChildren(errorNote(error));
  const remove = changeButton(
    "Delete",
    () => {
      if (remove.textContent === "Delete") return (remove.textContent = "Really delete");
      return api("dashboards", { uid }, { method: "DELETE" }).then(() => location.reload(), showError);
    },
    "small",
  );
  const onclick = () =>
    api("dashboards", { uid }).then(({ data }) => download(`${uid.replace(/\.json$/, "")}.json`, data), showError);
  return [el("button", { type: "button", class: "small", onclick }, "Download"), remove];
}

/**
 * @param {string} fileName
 * @param {unknown} dashboard
 */
function download(fileName, dashboard) {
  const href = URL.createObjectURL(new Blob([JSON.stringify(dashboard, null, 2)], { type: "application/json" }));
  el("a", { href, download: fileName }).click();
}

/**
 * Saves or downloads the panels of the query page as a dashboard.
 * @param {() => {expr: string, title: string}[]} currentQueries
 */
export function saveQueriesControl(currentQueries) {
  const status = el("div", { role: "status" });
  const regions = regionChoice();
  const title = el("input", { placeholder: "Title of the dashboard", "aria-label": "Title of the dashboard" });

  /** @param {string} name */
  function dashboardOf(name) {
    const queries = currentQueries();
    status.replaceChildren(queries.length ? "" : note("info", "Run a query first."));
    if (!queries.length) return null;
    const dashboard = exported(queries, name);
    queries.forEach((query, at) => (dashboard.panels[at].title = query.title || query.expr));
    return dashboard;
  }
  function save() {
    const name = title.value.trim();
    if (!name) return status.replaceChildren(note("info", "Enter a title for the dashboard."));
    const dashboard = dashboardOf(name);
    // Grafana accepts few characters in a UID, and assigns one to a file that has none.
    if (dashboard) saveAndOpen(name.replaceAll("/", " "), JSON.stringify(dashboard), status, regions.value());
  }
  function exportFile() {
    const dashboard = dashboardOf(title.value.trim() || "Exported queries");
    if (dashboard) download("dashboard.json", dashboard);
  }

  const exportButton = el("button", { type: "button", onclick: exportFile }, "Export as dashboard");
  return { controls: [title, changeButton("Save as dashboard", save), exportButton, regions.node], status };
}
