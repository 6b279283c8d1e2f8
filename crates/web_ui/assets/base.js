// What the pages share: elements, calls of the API, notes, light and dark. Everything that comes from the server is put in
// as text, never as markup.

import { fetchAsTenant, withTenant } from "./tenant.js";

export const $ = (id) => document.getElementById(id);

const UNSEEN = /[\p{Cc}\p{Zl}\p{Zp}\u00ad\u061c\u180e\u200b-\u200f\u202a-\u202e\u2060-\u206f\ufeff\ufff9-\ufffb]/gu;

/** `text` with what a reader could not see, or what would turn the text around it, written as PromQL's escapes. */
export const visible = (text) =>
  text.replace(UNSEEN, (c) => (c === "\n" || c === "\t" ? c : "\\u" + c.charCodeAt(0).toString(16).padStart(4, "0")));

/** Makes an element: attributes and listeners by name, children as visible text or elements. */
export function el(tag, attributes = {}, ...children) {
  const node = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (name.startsWith("on")) node.addEventListener(name.slice(2), value);
    else if (name === "class") node.className = value;
    // The content security policy forbids the attribute.
    else if (name === "style") Object.entries(value).forEach(([key, text]) => (key.startsWith("--") ? node.style.setProperty(key, text ?? "") : (node.style[key] = text ?? "")));
    else if (name === "href" && typeof value === "string") node.setAttribute(name, withTenant(value));
    else if (value === true) node.setAttribute(name, "");
    else if (value !== false && value !== undefined && value !== null) node.setAttribute(name, name === "title" ? visible(value) : value);
  }
  const shown = children.flat(Infinity).filter((c) => c !== null && c !== undefined && c !== false);
  node.append(...shown.map((c) => (c instanceof Node ? c : visible(String(c)))));
  return node;
}

class ApiError extends Error {
  constructor(type, message) {
    super(message);
    this.type = type;
  }
}

/** By how much the server's clock is ahead of the browser's, ms, as of the last answer. */
export const clock = { ahead: 0 };

/** The regions that the last response of each list lacked. */
const lacking = new Map();

/** The regions of this node, on pages that list all of them. */
export const regions = { names: /** @type {string[]} */ ([]), missing: () => [...new Set([...lacking.values()].flat())], changed() {} };

/**
 * With `isLocal`, the page's queries and label lookups read only this cluster, unless they pass their own `own`. With `region`, they read
 * only that one. With `isPartial`, a region that is not available causes a warning instead of an error.
 */
export const queryScope = { isLocal: false, region: "", isPartial: false };

/** Parameters as a form; lists give their name several times, what is empty is left out. */
function formOf(params) {
  const form = new URLSearchParams();
  for (const [name, value] of Object.entries(params)) {
    for (const one of [value].flat()) if (one !== undefined && one !== "") form.append(name, one);
  }
  return form;
}

async function request(url, how, again = !how.method) {
  let response;
  try {
    response = await fetchAsTenant(url, how);
  } catch (error) {
    if (error.name === "AbortError") throw error;
    // The network may have changed under it. What only reads can be asked once more.
    if (again) return new Promise((done) => setTimeout(done, 300)).then(() => request(url, how, false));
    throw new ApiError("no response", `this node cannot be reached (${error.message})`);
  }
  const date = Date.parse(response.headers.get("date"));
  if (!Number.isNaN(date)) clock.ahead = date - Date.now();
  if (!how.method && !how.signal && url.includes("all_regions=")) {
    lacking.set(url.split("?")[0], response.headers.get("x-isobar-missing-regions")?.split(",").map(decodeURIComponent) ?? []);
    regions.changed();
  }
  return [response, await response.text()];
}

const addressOf = (path, form) => path + (form.size ? "?" + form : "");

function ask(path, params, { signal, post, method, headers }) {
  const own = (queryScope.isLocal && /^(query(_\w+)?|changes|entities|rules|label\/.*)$/.test(path)) || undefined;
  const isPartial = queryScope.isPartial && /^(query|query_range|changes|entities|series|labels|label\/.*)$/.test(path);
  const restriction = queryScope.region && /^query(_\w+)?$/.test(path) ? `__region__=${queryScope.region}` : undefined;
  const form = formOf({ own, partial_response: isPartial || undefined, extra_label: restriction, ...params });
  // `post` only reads, so it can be repeated.
  if (post || method === "POST") return request("api/v1/" + path, { signal, headers, method: "POST", body: form }, Boolean(post));
  return request(addressOf("api/v1/" + path, form), { signal, method });
}

function answerOf(response, text) {
  if (response.status === 204) return {};
  let answer;
  try {
    answer = JSON.parse(text);
  } catch {
    throw new ApiError("http", `${response.status} ${response.statusText}: ${text.slice(0, 300)}`);
  }
  if (answer.status === "error" || !response.ok) throw new ApiError(answer.errorType ?? "error", answer.error ?? "unknown error");
  return answer;
}

/** Asks the API; gives {data, warnings, infos}. */
export async function api(path, params = {}, how = {}) {
  return answerOf(...(await ask(path, params, how)));
}

/** Asks one of the paths that answer a JSON object a line; gives all their results. */
export async function search(path, params, how = {}) {
  const [response, text] = await ask("search/" + path, params, how);
  const lines = text.split("\n").filter(Boolean);
  return lines.flatMap((line) => answerOf(response, line).results ?? []);
}

/** Asks Alertmanager's API, or with `body` changes something; gives what it answers, null for nothing. */
export async function alertmanager(path, { params = {}, signal, method, body } = {}) {
  const how = body === undefined ? { method } : { method: "POST", headers: { "Content-Type": "application/json" }, body: JSON.stringify(body) };
  const [response, text] = await request(addressOf("api/v2/" + path, formOf({ all_regions: regions.names.length > 0 || undefined, ...params })), { signal, ...how });
  let answer = null;
  try {
    answer = JSON.parse(text);
  } catch {
    if (response.ok && text) throw new ApiError("http", `not an Alertmanager API response: ${text.slice(0, 300)}`);
  }
  if (response.ok) return answer;
  // Its errors are a text, or an object with one.
  const said = typeof answer === "string" ? answer : answer?.message ?? answer?.error ?? text.slice(0, 300);
  throw new ApiError(`${response.status} ${response.statusText}`.trim(), said || "no reason given");
}

/** Puts a text into the clipboard; browsers give no better way to pages that came without TLS. */
export async function copy(text) {
  if (navigator.clipboard && window.isSecureContext) return navigator.clipboard.writeText(text);
  const area = el("textarea", { readonly: true, class: "unseen" });
  area.value = text;
  document.body.append(area);
  area.select();
  const done = document.execCommand("copy");
  area.remove();
  if (!done) throw new Error("the browser denied clipboard access");
}

export const note = (kind, ...children) => el("div", { class: "note " + kind, role: kind === "bad" ? "alert" : undefined }, children);

export const store = {
  get(key, fallback) {
    try {
      return JSON.parse(localStorage.getItem("isobar." + key)) ?? fallback;
    } catch {
      return fallback;
    }
  },
  set(key, value) {
    try {
      localStorage.setItem("isobar." + key, JSON.stringify(value));
    } catch {
      /* Private windows may refuse; nothing depends on it. */
    }
  },
};

/** A failed call. A parse error shows the query with the place marked. */
export function errorNote(error, query) {
  const shown = note("bad", el("b", {}, (error.type ?? "error") + ": "), error.message);
  const place = /(?:^|: )(\d+):(\d+): parse error/.exec(error.message);
  if (place && query) {
    const lines = query.split("\n");
    const line = lines[Number(place[1]) - 1];
    if (line !== undefined) {
      // Columns count bytes.
      const bytes = new TextEncoder().encode(line).slice(0, Number(place[2]) - 1);
      const at = Math.min(new TextDecoder().decode(bytes).length, line.length);
      const word = /^[\w:.]+|^\s*\S?/.exec(line.slice(at))[0] || " ";
      shown.append(el("pre", {}, line.slice(0, at), el("mark", {}, word), line.slice(at + word.length)));
    }
  }
  return shown;
}

export const isDark = () => document.documentElement.classList.contains("dark");

const listeners = { theme: new Map(), zone: new Map() };

/** Has `redraw` called when the `theme` or the `zone` of times changes, for as long as `node` is in the page. */
export const when = (what, node, redraw) => listeners[what].set(node, redraw);

// A dashboard that refreshes for days must not keep every chart that it has drawn.
setInterval(() => Object.values(listeners).forEach((all) => all.forEach((_, node) => node.isConnected || all.delete(node))), 30e3);

/** Tells that the theme or the zone has changed. */
export function changed(what) {
  for (const [node, redraw] of [...listeners[what]]) {
    if (node.isConnected) redraw();
    else listeners[what].delete(node);
  }
}

export function theme(dark) {
  document.documentElement.classList.toggle("dark", dark);
  changed("theme");
}
