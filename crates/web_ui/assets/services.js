// The page at `services`: rate, errors, latency and saturation of each job.

import { chartPanel, inGrid } from "./dashboard/build.js";
import { showDashboard } from "./dashboard/view.js";
import { selectorOf } from "./series.js";
import { findServices, sampleIntervals, withInterval } from "./signals.js";

const fixed = (fixedColor) => ({ mode: "fixed", fixedColor });

function rowOf({ job, counter, unit, rate, errors, latency, saturation }, interval) {
  const chart = (title, queries, defaults, missing) => chartPanel(title, queries ?? {}, { min: 0, ...defaults, noValue: queries ? undefined : `${missing} Name one in isobar.services.` });
  const panels = [
    chart("Rate", rate, { unit: "reqps", color: fixed("blue") }),
    chart("Errors", errors, { unit: "percentunit", color: fixed("red"), custom: { axisSoftMax: 0.01 } }, "No known status label."),
    chart("Latency", latency, { unit }, "No duration metric."),
    chart(saturation ? `Saturation: ${saturation.title}` : "Saturation", saturation?.queries, { unit: saturation?.unit }, "No metric of concurrency or CPU."),
  ];
  if (latency) panels[2].targets[0].exemplar = true;
  return { type: "row", title: `${job || "(no job)"} · ${counter}`, panels: inGrid(panels.map((panel) => withInterval(panel, interval)), 4, 6) };
}

async function panelsOf(view) {
  const { isAll, values } = view.scope.get("job");
  const found = (await findServices(view)).filter(({ job }) => isAll || values.includes(job));
  if (!found.length) view.warn("No request metrics were recognised in the last hour of this range. Map other metric names in isobar.services.");
  const counters = [...new Set(found.map(({ counter }) => counter))];
  const intervals = await Promise.all(counters.map((counter) => sampleIntervals(selectorOf(counter), view.range)));
  return found.map((service) => rowOf(service, intervals[counters.indexOf(service.counter)].get(service.job)));
}

const JOB = { name: "job", label: "Job", type: "query", query: "label_values(job)", multi: true, includeAll: true };

export const servicesPage = (main) => showDashboard(main, { title: "Services", time: { from: "now-1h" }, refresh: "30s", templating: { list: [JOB] } }, panelsOf);
