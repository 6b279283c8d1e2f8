// External Alertmanagers, on which the silences and routes of this cluster have no effect.

import { api, el, note } from "./base.js";
import { safeUrl } from "./markdown.js";

/** The addresses of their web UIs. */
export const externalAlertmanagers = async () => (await api("alertmanagers")).data.activeAlertmanagers.map(({ url }) => url.replace(/api\/v\d\/alerts$/, ""));

export const externalNote = (urls, kind = "info") => (urls.length ? note(kind, "Alerts are sent to an external Alertmanager. Isobar's silences and routes have no effect on it; use its own UI:",
  urls.map((url) => [" ", el("a", { href: safeUrl(url), rel: "noreferrer" }, url)])) : null);
