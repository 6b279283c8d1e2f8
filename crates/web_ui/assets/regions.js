// The page at `regions`: which regions the queries of this node are about, and whether each of their endpoints answers.

import { api, el, note } from "./base.js";
import { live } from "./live.js";
import { card, cell, code, counted, empty, number, pill, size, table } from "./parts.js";

const AGAIN_MS = 5000;

const away = ({ name, required }) => (required
  ? note("bad", `Region ${name} is not available: queries that need it fail, unless they set partial_response=true.`)
  : note("warn", `Region ${name} is not available: results omit it and carry a warning.`));

function draw({ regions }) {
  if (!regions.length) return empty("This node queries only its own cluster. To query several regions, list them under isobar.federation in the configuration.");
  const regionRows = regions.map((region) => [
    code(region.name),
    cell(region.available ? pill("good", "available") : pill("bad", "unavailable")),
    cell(region.kind, region.copiesOf ? `, replica of ${region.copiesOf}` : ""),
    cell(region.required ? "yes" : "no"),
    ...[region.requests.toLocaleString(), region.failures.toLocaleString(), size(region.sentBytes), size(region.receivedBytes)].map(number),
    number(region.digestAgeSeconds === null ? "–" : `${Math.round(region.digestAgeSeconds)} s`),
  ]);
  const endpointRows = regions.flatMap(({ name, endpoints }) => endpoints.map(({ url, seconds, error }) => [
    code(name),
    code(url),
    error ? cell(pill("bad", "failed"), ` ${error}`) : cell(pill("good", "responded"), ` in ${(seconds * 1000).toFixed(1)} ms`),
  ]));
  return [
    ...regions.filter((region) => !region.available).map(away),
    ...regions.flatMap(({ name, warnings }) => warnings.map((warning) => note("warn", `Region ${name}: ${warning}.`))),
    card(counted(regions.length, "region"), table(["Region", "State", "Kind", "Required", "#Requests", "#Failed", "#Sent", "#Received", "#Digest age"], regionRows)),
    card("Endpoints", table(["Region", "URL", "Probe"], endpointRows)),
    el("p", { class: "hint" }, "In a shell: ", el("code", {}, "isobar federation status")),
  ];
}

export const regionsPage = (main) => live(main, AGAIN_MS, async () => (await api("federation/status")).data, draw).first;
