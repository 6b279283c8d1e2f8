// What every page shows at its top while it holds: a lost quorum, drift, a configuration that was not loaded.

import { $, api, note } from "./base.js";

const AGAIN_MS = 5000;

const isQuorumLost = ({ text }) => text.startsWith("Quorum lost");
let shown = [];

/** Whether the cluster has no quorum, as of the last look: then no page may claim that all is well. */
export const quorumIsLost = () => shown.some(isQuorumLost);

async function look() {
  // A node that does not respond says nothing new, and the page itself shows that error.
  const now = await api("notifications").then(({ data }) => data, () => shown);
  if (JSON.stringify(now) === JSON.stringify(shown)) return;
  shown = now;
  $("notifications").replaceChildren(...shown.map((one) => note(isQuorumLost(one) ? "bad" : "warn", one.text)));
}

/** Shows the banners and keeps them current. */
export function followBanners() {
  setInterval(() => document.hidden || look(), AGAIN_MS);
  document.addEventListener("visibilitychange", () => document.hidden || look());
  look();
}
