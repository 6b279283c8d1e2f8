// The page at `rejections`: which writes were rejected, from whom and why.

import { moment } from "./alert.js";
import { api, el, note } from "./base.js";
import { live } from "./live.js";
import { cell, number, pill, table } from "./parts.js";

const AGAIN_MS = 10e3;

/** What became of the samples, for the reasons that are not rejections. */
const OUTCOMES = {
  interleaved: "do two senders write this series?",
  late_staleness_marker: "dropped: the series has continued",
  unavailable: "the sender retries",
  too_slow: "the sender retries",
  internal: "the sender may retry",
};

const soft = (...texts) => el("div", { class: "soft" }, texts.filter(Boolean).join(", "));

function rowsOf(one) {
  const outcome = OUTCOMES[one.reason];
  return [
    [
      cell(el("b", {}, moment(one.lastSeen)), soft(`since ${moment(one.firstSeen)}`)),
      cell(pill(outcome ? "warn" : "bad", one.reason), soft(outcome)),
      cell(one.address || "–", soft(one.user && `user ${one.user}`, one.userAgent, one.protocol)),
      cell(one.tenant || "–"),
      cell(one.node || "–"),
      number(one.requests.toLocaleString()),
      number(one.samples ? one.samples.toLocaleString() : "all"),
    ],
    [el("td", { class: "said mono", colspan: 7 }, one.example)],
  ];
}

export async function rejectionsPage(main) {
  const draw = ({ data, warnings = [] }) => [
    ...warnings.map((text) => note("warn", text)),
    data.length
      ? el("section", { class: "card stack" }, table(["Last seen", "Reason", "Sender", "Tenant", "Node", "#Requests", "#Samples"], data.flatMap(rowsOf)))
      : el("div", { class: "card empty" }, "No write has been rejected since the nodes started."),
  ];
  await live(main, AGAIN_MS, () => api("status/rejections", { all_tenants: true }), draw).first;
}
