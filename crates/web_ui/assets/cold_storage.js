// @ts-check
// What the cluster status reports about cold storage.

import { card, code, number, size, table } from "./parts.js";

/**
 * @typedef {{files: number, bytes: number, waitingFiles: number, cacheBytes: number, problems: string[]}} ColdStorage
 * @typedef {{name: string, coldStorage?: ColdStorage}} Member
 */

/**
 * A sentence for each problem, with the nodes that have it.
 * @param {Member[]} members
 */
export function coldStorageProblems(members) {
  const reports = members.flatMap(({ name, coldStorage }) => coldStorage?.problems.map((text) => ({ name, text })) ?? []);
  return [...Map.groupBy(reports, ({ text }) => text)].map(
    ([text, nodes]) => `Cold storage on ${nodes.map(({ name }) => name).join(", ")}: ${text}`,
  );
}

/**
 * The card has no total, because the replicas of a day file share its object.
 * @param {Member[]} members
 */
export function coldStorageCard(members) {
  const rows = members.flatMap(({ name, coldStorage: cold }) => {
    if (!cold) return [];
    const values = [
      cold.files.toLocaleString(),
      size(cold.bytes),
      cold.waitingFiles.toLocaleString(),
      size(cold.cacheBytes),
    ];
    return [[code(name), ...values.map((value) => number(value))]];
  });
  const heads = ["Node", "#Day files in the bucket", "#Their size", "#Waiting to move", "#Cache"];
  return rows.length ? card("Cold storage", table(heads, rows)) : null;
}
