// Reads expressions as far as colours and completion need it: words, brackets, and what stands at the caret. It never fails:
// an expression that is being written is rarely whole.

const GROUPING = new Set(["by", "without", "on", "ignoring", "group_left", "group_right"]);
const SET = new Set(["and", "or", "unless", "atan2"]);
export const KEYWORDS = new Set([...GROUPING, ...SET, "offset", "bool"]);

const STRING = String.raw`"(?:\\.|[^"\\\n])*"?|'(?:\\.|[^'\\\n])*'?|` + "`[^`]*`?";
const NUMBER = String.raw`(?:0[xX][\da-fA-F]+|(?:\d+\.?\d*|\.\d+)(?:[eE][+-]?\d+)?)[a-zA-Z\d]*`;
const SIGN = "=~|!~|!=|==|>=|<=|[^]";
const WORDS = new RegExp(`(\\s+)|(#[^\\n]*)|(${STRING})|(${NUMBER})|([a-zA-Z_:][\\w:]*)|(${SIGN})`, "yu");
const KINDS = ["space", "comment", "string", "number", "name", "sign"];

const PAIRS = { "(": ")", "{": "}", "[": "]" };

/** The words of a text: [{kind, text, from, to}]. Names tell what they are: function, keyword, label, metric. */
export function wordsOf(text) {
  const words = [];
  const open = [];
  for (let from = 0; from < text.length; ) {
    WORDS.lastIndex = from;
    const match = WORDS.exec(text);
    let word = match[0];
    let kind = KINDS[match.slice(1).findIndex((part) => part !== undefined)];
    // In a subquery the colon stands between two durations.
    if (kind === "name" && word[0] === ":" && open.at(-1) === "[") [word, kind] = [":", "sign"];
    if (kind === "name") kind = kindOf(word, text.slice(from + word.length), open.at(-1));
    if (kind === "sign" && PAIRS[word]) open.push(word === "(" && GROUPING.has(meant(words).at(-1)?.text.toLowerCase()) ? "labels" : word);
    if (kind === "sign" && Object.values(PAIRS).includes(word)) open.pop();
    words.push({ kind, text: word, from, to: from + word.length });
    from += word.length;
  }
  return words;
}

function kindOf(name, rest, open) {
  if (open === "{" || open === "labels") return "label";
  if (KEYWORDS.has(name.toLowerCase())) return "keyword";
  if (/^\s*\(/.test(rest) || /^\s*(by|without)\b/i.test(rest)) return "function";
  return /^(inf|nan)$/i.test(name) ? "number" : "metric";
}

/** Words without spaces and comments. */
const meant = (words) => words.filter(({ kind }) => kind !== "space" && kind !== "comment");

/** Where the bracket that opens at `at` closes, or the bracket that closes there opens (`by` -1); -1 when nowhere. */
function partner(words, at, by) {
  let depth = 0;
  for (let next = at; next >= 0 && next < words.length; next += by) {
    if (words[next].kind !== "sign") continue;
    if (PAIRS[words[next].text]) depth += by;
    else if (Object.values(PAIRS).includes(words[next].text)) depth -= by;
    if (depth === 0) return next;
  }
  return -1;
}

/** The selectors among some words, as text, each once and at most ten. */
function selectorsOf(words) {
  const found = new Set();
  for (let at = 0; at < words.length; at++) {
    const braces = words[at].text === "{" ? at : words[at].kind === "metric" && words[at + 1]?.text === "{" ? at + 1 : -1;
    if (braces < 0 && words[at].kind !== "metric") continue;
    const end = braces < 0 ? at : partner(words, braces, 1);
    if (end < 0) continue;
    const text = words.slice(at, end + 1).map((word) => word.text).join("");
    if (!/^\{,?\}$/.test(text)) found.add(text);
    at = end;
  }
  return [...found].slice(0, 10);
}

/** Selectors of what the grouping keyword at `at` is about. */
function grouped(words, at) {
  if (!/^(by|without)$/i.test(words[at].text)) return selectorsOf(words);
  if (words[at - 1]?.text === ")") return selectorsOf(words.slice(partner(words, at - 1, -1), at));
  const labels = partner(words, at + 1, 1);
  if (labels < 0 || words[labels + 1]?.text !== "(") return [];
  const end = partner(words, labels + 1, 1);
  return selectorsOf(words.slice(labels + 1, end < 0 ? undefined : end));
}

const isQuoted = (word) => word?.kind === "string";

/** The selectors of a whole expression, each once and at most ten: [{metric, matchers}], as text. */
export function selectorsIn(text) {
  return selectorsOf(meant(wordsOf(text))).map((selector) => {
    const [first, ...rest] = meant(wordsOf(selector));
    const [metric, inside] = first.text === "{" ? ["", rest] : [first.text, rest.slice(1)];
    const matchers = [""];
    for (const { text: word } of inside.slice(0, -1)) {
      if (word === ",") matchers.push("");
      else matchers[matchers.length - 1] += word;
    }
    return { metric, matchers: matchers.filter(Boolean) };
  });
}

/** A matcher's place in braces: its words before the caret, and a selector of all that the other matchers say. */
function matcherAt(words, open, caret) {
  const metric = words[open - 1]?.kind === "metric" ? words[open - 1].text : "";
  const others = [];
  let before = [];
  for (let at = open + 1; at < words.length && words[at].text !== "}"; ) {
    let end = at;
    while (end < words.length && words[end].text !== "," && words[end].text !== "}") end++;
    const one = words.slice(at, end);
    const here = (one.length === 0 || one[0].from <= caret) && (end === words.length || caret <= words[end].from);
    if (here) before = one.filter((word) => word.to < caret || (word.to === caret && word.kind === "sign"));
    else if (one.length === 3 && isQuoted(one[2])) others.push(one.map((word) => word.text).join(""));
    else if (one.length === 1 && isQuoted(one[0])) others.push(one[0].text);
    at = words[end]?.text === "," ? end + 1 : end;
  }
  return { before, selector: metric || others.length ? `${metric}{${others.join(",")}}` : "" };
}

/** The innermost call around the caret: {name, argument}, the latter counted from 0. */
export function callAt(text, caret) {
  const [words, open] = [meant(wordsOf(text.slice(0, caret))), []];
  words.forEach(({ text: word }, at) => {
    // The parenthesis of `sum by (job) (` belongs to the name before the grouping.
    const before = words[words[at - 1]?.text === ")" ? partner(words, at - 1, -1) - 2 : at - 1];
    if (Object.hasOwn(PAIRS, word)) open.push({ name: word === "(" && before?.kind === "function" && before.text, argument: 0 });
    else if (Object.values(PAIRS).includes(word)) open.pop();
    else if (word === "," && open.length) open.at(-1).argument++;
  });
  return open.findLast(({ name }) => name);
}

const unquote = (text) => text.slice(1, text.length > 1 && text.at(-1) === text[0] ? -1 : undefined);

/**
 * What may stand at the caret: {kind, word, from, to, …}, to be put between `from` and `to`. Kinds: `expression` (metrics,
 * functions), `operator` (what joins expressions), `label` (with `selectors` that have it), `value` (of `label`), `unit`, `duration`, and
 * `nothing`.
 */
export function placeOf(text, caret) {
  const all = wordsOf(text);
  const words = meant(all);
  const nothing = { kind: "nothing", word: "", from: caret, to: caret };
  const at = all.find((word) => word.from < caret && caret <= word.to);
  const closed = at?.kind === "string" && at.text.length > 1 && at.text.at(-1) === at.text[0];
  if (at?.kind === "comment" || (closed && caret === at.to)) return nothing;
  const typed = at && ["name", "metric", "function", "keyword", "label", "number", "string"].includes(at.kind) ? at : null;
  const place = { word: typed ? text.slice(typed.from, caret) : "", from: typed?.from ?? caret, to: typed?.to ?? caret, quote: "" };
  if (typed?.kind === "string") {
    place.word = text.slice(typed.from + 1, caret);
    place.from += 1;
    place.quote = typed.text[0];
    // A string that runs on over the next matcher was never closed.
    const rest = text.slice(caret, closed ? typed.to - 1 : typed.to);
    place.unclosed = !closed || /[{}=,]/.test(rest);
    place.to = place.unclosed ? caret : typed.to - 1;
  }
  const before = words.filter((word) => word.to <= caret && word !== typed);
  const open = [];
  before.forEach((word, index) => {
    if (word.kind !== "sign") return;
    if (PAIRS[word.text]) open.push(index);
    else if (Object.values(PAIRS).includes(word.text)) open.pop();
  });
  const last = before.at(-1);
  const bracket = before[open.at(-1)]?.text;
  if (bracket === "{") {
    const { before: own, selector } = matcherAt(words, open.at(-1), typed?.kind === "string" ? typed.from : caret);
    const earlier = own.filter((word) => word !== typed);
    const selectors = selector ? [selector] : [];
    if (earlier.length === 0) return { ...place, kind: "label", selectors, braces: true };
    if (earlier.length !== 2 || !/^(=|!=|=~|!~)$/.test(earlier[1].text) || (typed && !place.quote)) return nothing;
    const label = isQuoted(earlier[0]) ? unquote(earlier[0].text) : earlier[0].text;
    return { ...place, kind: "value", label, selectors, pattern: earlier[1].text.endsWith("~") };
  }
  if (bracket === "(" && GROUPING.has(before[open.at(-1) - 1]?.text.toLowerCase())) {
    if (typed !== null && last?.text !== "(" && last?.text !== ",") return nothing;
    return { ...place, kind: "label", selectors: grouped(words, open.at(-1) - 1) };
  }
  if (place.quote) return nothing;
  if (typed?.kind === "number" || bracket === "[") {
    if (!typed && ["[", ":"].includes(last.text)) return { ...place, kind: "duration" };
    return /^\d+$/.test(typed?.text) && (bracket === "[" || last?.text === "offset") ? { ...place, kind: "unit" } : nothing;
  }
  const opens = last?.text === ")" ? partner(words, words.indexOf(last), -1) : -1;
  const joined = /^(on|ignoring|group_left|group_right)$/i.test(words[opens - 1]?.text ?? "");
  const operand = last && (["metric", "number", "string", "function"].includes(last.kind) || [")", "]", "}"].includes(last.text));
  return { ...place, kind: operand && !joined ? "operator" : "expression", joins: last !== undefined && !operand };
}
