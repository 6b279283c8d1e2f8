// @ts-check
// Assigns the scraped targets to the subjects that they expose.

import { labelsOf, splitLabels } from "../entity.js";
import { keyOf, pick } from "./selectors.js";

/**
 * @typedef {import("./selectors.js").Labels} Labels
 * @typedef {import("./discovery.js").Subject} Subject
 * @typedef {{labels: Labels, isUp: boolean | undefined, isSilent?: boolean}} Target One of the last hour. `isUp` is
 *   undefined once it is gone, and `isSilent` if that was without a staleness marker.
 * @typedef {{subject?: Subject, labels: Labels, targets: Target[], isRemoved: boolean}} Assignment
 *   `isRemoved`: if the subject is gone, whether it was one instance among several that discovery has removed.
 */

/**
 * A query for the series that have ended without a staleness marker, as they do when their sender dies. Only those were
 * last selected in the final minute of the lookback.
 * @param {string} selector
 * @param {string} range
 */
export const silentWithin = (selector, range) => `last_over_time((time() - timestamp(${selector}))[${range}:1m]) >= 240`;

/**
 * Outbound calls say nothing about their caller, unless passing them on is all that it does.
 * @param {Subject} subject
 */
const judgesItsTargets = ({ product, job, labels }) =>
  !product.isOutbound ||
  [job, ...labelsOf("application").map((name) => labels[name])].some((name) => /(istio|gress).*gateway/.test(name));

/**
 * The subjects of a job with their targets, and then the remaining targets, by their split labels.
 * @param {Subject[]} subjects
 * @param {Target[]} targets
 * @returns {Assignment[]}
 */
export function assignTargets(subjects, targets) {
  const units = [...Map.groupBy(targets, ({ labels }) => keyOf(labels, splitLabels())).values()].map((all) => ({
    labels: pick(all[0].labels, splitLabels()),
    all,
    byInstance: Map.groupBy(all, ({ labels }) => labels.instance),
    isPresent: all.some(({ isUp }) => isUp !== undefined),
  }));
  const assigned = subjects.map((subject) => {
    const { labels } = subject;
    // A metric can have labels that its target lacks, so the units that have most of them are its own.
    const fittingBut = (/** @type {string[]} */ ...ignored) =>
      units.filter((unit) =>
        Object.entries(unit.labels).every(([name, value]) => ignored.includes(name) || labels[name] === value),
      );
    // With `honor_labels`, the metrics of a proxy have the namespace of its backends.
    const fitting =
      fittingBut().length || subject.product.kind !== "proxy" ? fittingBut() : fittingBut(...labelsOf("namespace"));
    const most = Math.max(...fitting.map((unit) => Object.keys(unit.labels).length));
    const own = fitting.filter((unit) => Object.keys(unit.labels).length === most);
    const found = own.flatMap(({ all, byInstance }) => (labels.instance ? (byInstance.get(labels.instance) ?? []) : all));
    const hasSiblings = Boolean(labels.instance) && own.some(({ isPresent }) => isPresent);
    return { subject, labels, targets: found, isRemoved: hasSiblings && !found.some(({ isSilent }) => isSilent) };
  });

  const taken = new Set(assigned.flatMap((one) => (judgesItsTargets(one.subject) ? one.targets : [])));
  const rest = units.flatMap(({ labels, all, isPresent }) => {
    const left = all.filter((target) => !taken.has(target) && (target.isUp !== undefined || !isPresent));
    return left.length ? [{ labels, targets: left, isRemoved: false }] : [];
  });
  return [...assigned, ...rest];
}
