// The card with the disk use and ingestion rate of each node.

import { api, el, errorNote, note } from "./base.js";
import { bar } from "./dashboard/stat.js";
import { card, cell, code, number, size, table } from "./parts.js";

const TITLE = "Disk and ingestion";

export async function usageCard() {
  const { data = {}, warnings = [], error } = await api("status/usage").catch((caught) => ({ error: caught }));
  // The figures span all tenants.
  if (error) return error.type === "forbidden" ? "" : card(TITLE, errorNote(error));
  const rate = (value) => number(value === null ? "–" : Math.round(value).toLocaleString());
  const free = ({ freeBytes, totalBytes }) => el("td", { class: "num" },
    el("div", { class: "metered" }, bar(1 - freeBytes / totalBytes, freeBytes < totalBytes / 10 ? "var(--bad)" : "var(--accent)"), `${size(freeBytes)} free of ${size(totalBytes)}`));
  const rows = Object.entries(data).map(([name, { disk, samplesPerSecond }]) => [code(name), number(disk ? size(disk.usedBytes) : "–"), disk ? free(disk) : number("–"), rate(samplesPerSecond)]);
  const total = (of) => Object.values(data).reduce((sum, node) => sum + (of(node) ?? 0), 0);
  if (rows.length > 1) rows.push([cell(el("b", {}, "Total")), number(size(total(({ disk }) => disk?.usedBytes))), cell(), rate(total((node) => node.samplesPerSecond))]);
  return rows.length || warnings.length ? card(TITLE, warnings.map((text) => note("warn", text)), table(["Node", "#Data directory", "#File system", "#Samples per second"], rows)) : "";
}
