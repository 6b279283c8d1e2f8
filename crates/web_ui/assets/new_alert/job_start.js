// @ts-check
// Finds when a job began. An alert about missing samples would have fired for all the time before that.

import { api } from "../base.js";
import { beforeFirstValue, loadHistory } from "./history_chart.js";

/** The step is the lookback of a selector, so that no sample is missed. */
const EARLIER = "[30d:5m]";

/**
 * A time shortly before the job's first sample, or the start of `range` unless the job is known to have begun in it.
 * @param {string} presence An expression that has values while the job has samples.
 * @param {import("./history_chart.js").Range} range
 * @param {AbortSignal} signal
 */
export async function jobStartWithin(presence, range, signal) {
  const history = await loadHistory(presence, ">", range, signal);
  const first = beforeFirstValue(history);
  // The history ends at the last full minute.
  const isPresentAtEnd = async () =>
    (await api("query", { query: presence, time: range.end / 1000 }, { signal, post: true })).data.result.length > 0;
  if (first <= range.start || !(history.lines.length || (await isPresentAtEnd()))) return range.start;

  // A gap at the start of the range can also be an outage.
  const params = { query: `count_over_time(count(${presence})${EARLIER})`, time: first / 1000 };
  const isNew = await api("query", params, { signal, post: true }).then(
    ({ data }) => !data.result.length,
    () => false,
  );
  return isNew ? first : range.start;
}
