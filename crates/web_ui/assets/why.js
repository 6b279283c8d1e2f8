// Why a result is empty: which selectors of the expression find nothing, and which matcher is the reason.

import { api, el, errorNote } from "./base.js";
import { pageOf } from "./link.js";
import { selectorsIn } from "./promql.js";
import { inked } from "./series.js";

const textOf = ({ metric, matchers }) => metric + (matchers.length || !metric ? `{${matchers.join(", ")}}` : "");

/** A name in quotes, or a matcher that does not take the empty string: a selector must have one. */
const SELECTS = /^[^!=]*$|^[^!=]*=~?["'`](?!["'`]|\.[*?])/;

/** The selector without one matcher; null where nothing is left that could be asked for. */
function without({ metric, matchers }, at) {
  const rest = { metric, matchers: matchers.toSpliced(at, 1) };
  return metric || rest.matchers.some((matcher) => SELECTS.test(matcher)) ? rest : null;
}

/** What is found for the selectors of `query` at `time` (ms, null for now), as a list; nothing where there are none. */
export async function whyEmpty(query, time) {
  const count = async (selector) => {
    const { data } = await api("query", { query: `count(${textOf(selector)})`, time: time === null ? "" : time / 1000 }, { post: true });
    return Number(data.result[0]?.value[1] ?? 0);
  };
  const link = (selector, found) => el("a", { href: pageOf(textOf(selector), { end: time }) }, `${found.toLocaleString()} series`);
  const mono = (text) => el("span", { class: "mono" }, inked(text));
  const explain = async (selector) => {
    const found = await count(selector);
    if (found) return el("li", {}, mono(textOf(selector)), ": ", link(selector, found));
    const fewer = selector.matchers.map((matcher, at) => ({ matcher, rest: without(selector, at) })).filter(({ rest }) => rest);
    const counts = await Promise.all(fewer.map(({ rest }) => count(rest)));
    const reasons = fewer.flatMap(({ matcher, rest }, at) => (counts[at] ? [el("div", {}, "without ", mono(matcher), ": ", link(rest, counts[at]))] : []));
    return el("li", {}, mono(textOf(selector)), ": ", el("b", {}, "no series"), reasons);
  };
  try {
    const lines = await Promise.all(selectorsIn(query).map(explain));
    return lines.length ? el("ul", { class: "why" }, lines) : "";
  } catch (error) {
    return errorNote(error);
  }
}
