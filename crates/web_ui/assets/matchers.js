// Matchers of alerts, in the syntax and the objects of Alertmanager.

import { badgesOf, labelName, quoted } from "./series.js";

const signOf = ({ isRegex, isEqual = true }) => (isEqual ? (isRegex ? "=~" : "=") : isRegex ? "!~" : "!=");

/** A matcher as Alertmanager's filters take it. */
export function filterOf(matcher) {
  const inQuotes = (text) => `"${text.replaceAll("\\", "\\\\").replaceAll("\n", "\\n").replaceAll("\"", "\\\"")}"`;
  const name = /^[a-zA-Z_]\w*$/.test(matcher.name) ? matcher.name : inQuotes(matcher.name);
  return name + signOf(matcher) + inQuotes(matcher.value);
}

/** A matcher for people. */
export const matcherText = (matcher) => labelName(matcher.name) + signOf(matcher) + quoted(matcher.value);

/** Matchers side by side. */
export const matcherBadges = (matchers) => badgesOf(matchers.map(matcherText));

/** Matchers that match exactly these labels. */
export const matchersOf = (labels) => Object.entries(labels).map(([name, value]) => ({ name, value, isRegex: false, isEqual: true }));

const STRING = String.raw`"((?:\\.|[^"\\])*)"`;
const ONE = new RegExp(String.raw`\s*(?:${STRING}|([^\s"=!~{},]+))\s*(=~|!~|!=|=)\s*(?:${STRING}|([^\s"{},]*))\s*(?:,|$)`, "y");

function unescaped(text) {
  try {
    return JSON.parse(`"${text}"`);
  } catch {
    // Expressions are often written with single backslashes.
    return text.replace(/\\(["\\])/g, "$1");
  }
}

/** The matchers that a text has, such as `{a="b", c=~"d.*"}` or `a=b`; null when it is not understood. */
export function parseMatchers(text) {
  const list = text.trim().replace(/^\{([^]*)\}$/, "$1").trim();
  const found = [];
  for (ONE.lastIndex = 0; ONE.lastIndex < list.length; ) {
    const match = ONE.exec(list);
    if (!match) return null;
    const [, quotedName, name, sign, quotedValue, value] = match;
    found.push({ name: name ?? unescaped(quotedName), value: value ?? unescaped(quotedValue), isRegex: sign.endsWith("~"), isEqual: sign[0] === "=" });
  }
  return found;
}

/** A test of labels for `matchers`; null if one has an invalid regular expression. */
function labelTest(matchers) {
  try {
    const tests = matchers.map(({ name, value, isRegex, isEqual }) => {
      const regex = isRegex && new RegExp(`^(?:${value.replace(/^\(\?i\)/, "")})$`, value.startsWith("(?i)") ? "is" : "s");
      return (labels) => (regex ? regex.test(labels[name] ?? "") : (labels[name] ?? "") === value) === isEqual;
    });
    return (labels) => tests.every((test) => test(labels));
  } catch {
    return null;
  }
}

/** A test of an alert for the text of a search: matchers, words, or both. */
export function alertTest(search) {
  const terms = parseMatchers(search) ? [search] : search.match(/(?:\{[^}]*\}|"[^"]*"|\S)+/g);
  const tests = terms.map((term) => {
    const test = parseMatchers(term) && labelTest(parseMatchers(term));
    const textOf = ({ labels, annotations }) => [...Object.values(annotations), ...matchersOf(labels).map(filterOf)].join("\n").toLowerCase();
    return (alert) => (test ? test(alert.labels) : textOf(alert).includes(term.toLowerCase()));
  });
  return (alert) => tests.every((test) => test(alert));
}
