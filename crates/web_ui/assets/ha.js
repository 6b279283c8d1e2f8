// The page at `ha-pairs`: the HA pairs that write to the cluster, their active replicas and their last failover.

import { moment } from "./alert.js";
import { api, el, note } from "./base.js";
import { live } from "./live.js";
import { cell, code, pill, table } from "./parts.js";

const REFRESH_MS = 5e3;
/** A replica that has not written for so long no longer makes its pair redundant. */
const ABSENT_MS = 300e3;

const soft = (text) => el("div", { class: "soft" }, text);

function role(pair, replica) {
  if (!pair.deduplicated) return pill("warn", "not deduplicated");
  if (Date.now() - Date.parse(replica.lastSeen) > ABSENT_MS) return pill("bad", "absent");
  if (!replica.activeShards) return pill("", "standby");
  return pill("good", replica.activeShards === pair.shards ? "active" : `active in ${replica.activeShards} of ${pair.shards} shards`);
}

function failover({ lastFailover: last }) {
  return last ? [el("b", {}, moment(last.time)), soft(last.from ? `from ${last.from} to ${last.to}` : `to ${last.to}`)] : "–";
}

function rowsOf(pair) {
  const labels = Object.entries(pair.labels).map(([name, value]) => `${name}=${JSON.stringify(value)}`);
  return pair.replicas.map((replica, at) => [
    code(at ? "" : `{${labels.join(", ")}}`),
    cell(at ? "" : pair.tenant),
    code(replica.name),
    cell(role(pair, replica)),
    cell(moment(replica.lastSeen)),
    cell(at ? "" : failover(pair)),
  ]);
}

export async function haPage(main) {
  const none = (enabled) => (enabled ? "No series with a replica label has arrived." : "Deduplication of HA pairs is off: see isobar.ha.enabled.");
  const draw = ({ data, warnings = [] }) => [
    ...warnings.map((text) => note("warn", text)),
    data.pairs.length
      ? el("section", { class: "card stack" }, table(["Pair", "Tenant", "Replica", "Role", "Last seen", "Last failover"], data.pairs.flatMap(rowsOf)))
      : el("div", { class: "card empty" }, none(data.enabled)),
  ];
  await live(main, REFRESH_MS, () => api("status/ha", { all_tenants: true }), draw).first;
}
