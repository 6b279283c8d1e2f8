// The common part of Markdown as elements, for text panels and the manual. HTML stays text, and images are their descriptions.

import { el } from "./base.js";

/** A web address, or that of a page of the manual; null for anything else, such as `javascript:`. */
export function safeUrl(url) {
  const [, page, anchor = ""] = /^docs\/([\w/-]+\.md)(#[\w-]*)?$/.exec(url) ?? [];
  return page ? `manual?page=${page}${anchor}` : /^https?:\/\//i.test(url) ? url : null;
}

// The bounds keep unclosed brackets from costing quadratic time.
const INLINE = /`([^`]+)`|\*\*(.{1,500}?)\*\*|\*([^*\s][^*]*)\*|!?\[([^[\]]*)\]\(([^)\s]{0,2000})\)|<(https?:[^<>\s]+)>/g;

function inline(text, how) {
  const nodes = [];
  let from = 0;
  for (const match of text.matchAll(INLINE)) {
    const [whole, code, bold, italic, label, url, bare] = match;
    nodes.push(how.interpolate(text.slice(from, match.index)));
    from = match.index + whole.length;
    if (code) nodes.push(el("code", {}, how.interpolate(code)));
    else if (bold || italic) nodes.push(el(bold ? "strong" : "em", {}, inline(bold ?? italic, how)));
    else nodes.push(el("a", { href: how.resolve(how.interpolate(url ?? bare)), rel: "noreferrer" }, bare ?? inline(label, how)));
  }
  return [...nodes, how.interpolate(text.slice(from))];
}

const ITEM = /^\s*([-*+]|\d+\.) /;
const FENCE = /^\s*```/;
const HEADING = /^(#{1,6}) (.*)/;

/** Variables are replaced after parsing, so that their values stay text. `resolve` gives the address of a link. */
export function markdown(source, { interpolate = (text) => text, resolve = safeUrl }) {
  const spans = (text) => inline(text.trim(), { interpolate, resolve });
  const [lines, nodes] = [source.split(/\r?\n/).reverse(), []];
  const takeWhile = (holds) => {
    const taken = [];
    while (lines.length && holds(lines.at(-1))) taken.push(lines.pop());
    return taken;
  };
  const paragraph = (first) => spans([first, ...takeWhile((line) => ![ITEM, FENCE, HEADING, /^\s*(\||$)/].some((start) => start.test(line)))].join(" "));
  const row = (tag) => (line) => el("tr", {}, line.split(/(?<!\\)\|/).slice(1, -1).map((text) => el(tag, {}, spans(text.replaceAll("\\|", "|")))));
  while (lines.length) {
    const line = lines.pop();
    const [, level, heading] = HEADING.exec(line) ?? [];
    if (FENCE.test(line)) {
      nodes.push(el("pre", {}, interpolate(takeWhile((next) => !FENCE.test(next)).map((code) => code.slice(line.indexOf("`"))).join("\n"))));
      lines.pop();
    } else if (level) {
      nodes.push(el(`h${Math.min(6, level.length + 1)}`, { "data-anchor": heading.toLowerCase().replace(/[^\w -]/g, "").replaceAll(" ", "-") }, spans(heading)));
    } else if (/^\s*\|/.test(line)) {
      nodes.push(el("div", { class: "scroll" }, el("table", {}, row("th")(line), takeWhile((next) => /^\s*\|/.test(next)).slice(1).map(row("td")))));
    } else if (ITEM.test(line)) {
      const number = parseInt(line) || null;
      if (nodes.at(-1)?.localName !== (number ? "ol" : "ul")) nodes.push(el(number ? "ol" : "ul", { start: number }));
      nodes.at(-1).append(el("li", {}, paragraph(line.replace(ITEM, ""))));
    } else if (line.trim() && !line.startsWith("<!--")) {
      nodes.push(el("p", {}, paragraph(line)));
    }
  }
  return nodes;
}
