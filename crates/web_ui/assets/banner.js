// What every page shows at its top while it holds: a lost quorum, drift, a configuration that was not loaded.

import { $, api, el, note } from "./base.js";

const AGAIN_MS = 5000;

const isQuorumLost = ({ text }) => text.startsWith("Quorum lost");
let shown = [];
let isReasonHidden = false;

/** Whether the cluster has no quorum, as of the last look: then no page may claim that all is well. */
export const quorumIsLost = () => shown.some(isQuorumLost);

async function withReason(banner) {
  if (!banner.text.startsWith("Configuration reload has failed")) return banner;
  // A user who may not see it would be rejected, and logged, every few seconds.
  const reason = isReasonHidden ? "" : await api("status/reload").then(({ data }) => data.error, (error) => void (isReasonHidden = error.type === "forbidden"));
  return { ...banner, reason: reason || "The reason is in the log of this node." };
}

async function look() {
  // A node that does not respond says nothing new, and the page itself shows that error.
  const now = await api("notifications").then(({ data }) => Promise.all(data.map(withReason)), () => shown);
  if (JSON.stringify(now) === JSON.stringify(shown)) return;
  shown = now;
  $("notifications").replaceChildren(...shown.map((one) => note(isQuorumLost(one) ? "bad" : "warn", one.text, one.reason && el("pre", {}, one.reason))));
}

/** Shows the banners and keeps them current. */
export function followBanners() {
  setInterval(() => document.hidden || look(), AGAIN_MS);
  document.addEventListener("visibilitychange", () => document.hidden || look());
  look();
}
