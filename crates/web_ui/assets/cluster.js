// The page at `cluster`: nodes, shards, where the copies are and how far behind; drawn again while it is looked at.

import { api, el } from "./base.js";
import { coldStorageCard, coldStorageProblems } from "./cold_storage.js";
import { live } from "./live.js";
import { cell, code, number, pairs, pill, size, table } from "./parts.js";
import { formatDuration, formatTime, zoneName } from "./time.js";
import { usageCard } from "./usage.js";

const AGAIN_MS = 2000;

/** Sentences about what is wrong, worst first: [kind of note, text]. */
function troubles(cluster, names) {
  const notes = [];
  if (cluster.waitsFor) notes.push(["warn", `Not in a cluster yet: ${cluster.waitsFor}.`]);
  const shards = (wanted) => cluster.shards.filter(wanted).map((shard) => shard.shard).join(", ");
  const leaderless = shards((shard) => shard.leader === null);
  if (leaderless) notes.push(["bad", `Shards without a leader (writes and queries wait or are rejected): ${leaderless}.`]);
  const withCopy = (state) => shards((shard) => shard.replicas.some((replica) => replica.state === state));
  const quarantined = withCopy("quarantined");
  if (quarantined) notes.push(["bad", `Shards with a quarantined replica, which differed from the quorum and is being fetched again: ${quarantined}.`]);
  const failed = withCopy("failed");
  if (failed) notes.push(["bad", `Shards with a replica that stopped unexpectedly (see the log of its node): ${failed}.`]);
  for (const node of cluster.members) {
    if (!node.answers) notes.push(["bad", `Node ${node.name} is unreachable at ${node.address}.`]);
    if (node.diskFull) notes.push(["bad", `The disk of node ${node.name} is full: it leads no shards until there is space.`]);
    for (const { setting, node: own, cluster: common } of node.drift) notes.push(["warn", `Drift: node ${node.name} has ${setting} = ${own}; the cluster has ${common}.`]);
  }
  for (const text of [...coldStorageProblems(cluster.members), ...cluster.notes]) notes.push(["warn", text]);
  const short = shards((shard) => shard.missing > 0);
  if (short) notes.push(["warn", `Under-replicated shards: ${short}.`]);
  const behind = cluster.shards.flatMap((shard) => shard.replicas.filter((replica) => replica.state === "catching up").map((replica) => names.get(replica.node)));
  if (behind.length) notes.push(["info", `Catching up: ${[...new Set(behind)].join(", ")}.`]);
  return notes;
}

/** Copies on their way: from where to where, how much has come, how long the rest takes. */
function underWay(moves) {
  const rows = moves.map((move) => [
    code(move.shard),
    cell(move.from || "–"),
    cell(move.to || "–"),
    move.total > 0
      ? cell(el("progress", { max: move.total, value: move.bytes, "aria-label": `shard ${move.shard}` }), ` ${size(move.bytes)} of ${size(move.total)}`)
      : cell("–"),
    cell(move.secondsLeft === null ? "–" : formatDuration(move.secondsLeft * 1000)),
  ]);
  return el("div", { class: "card moves" }, el("h2", {}, moves.length === 1 ? "1 replica is moving" : `${moves.length} replicas are moving`), table(["Shard", "From", "To", "Transferred", "Time left"], rows));
}

const KINDS = { leader: "lead", follower: "good", learner: "info", "catching up": "warn", failed: "bad", quarantined: "bad", unknown: "" };

function draw(cluster, usage) {
  const [, reason] = /^nothing: (.*)/.exec(cluster.waitsFor) ?? [];
  if (reason) return el("div", { class: "card empty" }, `There are no nodes or shards: ${reason}.`);
  const names = new Map(cluster.members.map((node) => [node.node, node.name]));
  const notes = troubles(cluster, names);
  const nodes = cluster.members.toSorted((a, b) => a.name.localeCompare(b.name, undefined, { numeric: true }));
  const storing = nodes.filter((node) => node.stores !== false);
  const shards = cluster.shards;
  const nodeRows = nodes.map((node) => [
    code(node.name, node.node === cluster.node ? " (this node)" : ""),
    cell(node.answers ? pill("good", "up") : pill("bad", "unreachable"), node.diskFull ? pill("bad", "disk full") : null, node.stalled ? pill("bad", "stalled") : null),
    cell(node.metaLeader ? "leader" : node.metaVoter ? "voter" : "learner"),
    node.stores === false ? cell("no storage") : number(node.replicas),
    number(node.leads),
    cell(node.zone),
    code(node.address),
  ]);
  const shardRows = shards.map((shard) => [
    code(shard.shard),
    ...storing.map((node) => {
      const replica = shard.replicas.find((one) => one.node === node.node);
      if (!replica) return cell("");
      return cell(pill(KINDS[replica.state] ?? "", replica.state), replica.lag > 0 ? el("small", {}, ` ${replica.lag.toLocaleString()} behind`) : null);
    }),
  ]);
  return [
    ...notes.map(([kind, text]) => el("div", { class: "note " + kind }, text)),
    el("div", { class: "card" },
      el("h2", {}, `Cluster ${cluster.name}: ${nodes.length} ${nodes.length === 1 ? "node" : "nodes"}, ${shards.length} shards`, " ", notes.length ? null : pill("good", "healthy")),
      table(["Node", "State", "Meta group", "#Replicas", "#Leaders", "Zone", "Peer address"], nodeRows)),
    cluster.capacity?.length ? el("div", { class: "card capacity" }, el("h2", {}, "Capacity"), el("ul", {}, ...cluster.capacity.map((line) => el("li", {}, `${line[0].toUpperCase()}${line.slice(1)}.`)))) : null,
    usage,
    coldStorageCard(nodes),
    cluster.splits ? el("div", { class: "card" }, el("h2", {}, "Shard splits"), el("p", {}, cluster.splits)) : null,
    cluster.moves.length ? underWay(cluster.moves) : null,
    el("div", { class: "card shards" }, el("h2", {}, "Shard replicas by node"), table(["Shard", ...storing.map((node) => node.name)], shardRows)),
    el("div", { class: "card" }, el("h2", {}, `Cluster settings, version ${cluster.settingsVersion}`), pairs(cluster.settings)),
    cluster.scrub ? el("p", { class: "hint" }, `Stored data of ${names.get(cluster.node)}: ${cluster.scrub}.`) : null,
    el("p", { class: "hint" }, `As seen by this node at ${formatTime(Math.floor(Date.now() / 1000) * 1000)} ${zoneName()}. In a shell: `, el("code", {}, "isobar cluster status --watch")),
  ].filter(Boolean);
}

export function clusterPage(main) {
  // Apart, because it waits for unreachable nodes.
  const usage = el("div");
  live(usage, 5 * AGAIN_MS, usageCard, (card) => card);
  return live(main, AGAIN_MS, async () => (await api("cluster/status")).data, (cluster) => draw(cluster, usage)).first;
}
