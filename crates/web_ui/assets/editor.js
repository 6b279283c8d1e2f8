// The field for an expression: colours, suggestions, earlier expressions.
//
// CodeMirror with Prometheus's language package would do this, too, but comes as many packages that import each other by name:
// browsers take them only from a bundler, and a build of Isobar must not need Node.js.

import { el, store } from "./base.js";
import { FAR, suggestions } from "./complete.js";
import { dropDown } from "./drop.js";
import { FUNCTION_HELP } from "./functions.js";
import { callAt, placeOf } from "./promql.js";
import { inked } from "./series.js";

const WAIT_MS = 120;
const KEPT = 50;

/** Remembers an expression that was run. */
export const remember = (query) => store.set("history", [query, ...store.get("history", []).filter((text) => text !== query)].slice(0, KEPT));

function signatureOf({ name, argument } = {}) {
  const [call = "", help] = FUNCTION_HELP.get(name) ?? [];
  const parameters = /\((.*)\)/.exec(call)?.[1].split(", ").map((text, at) => [at > 0 && ", ", at === argument ? el("b", {}, text) : text]);
  return parameters ? el("span", {}, el("code", {}, name, "(", parameters, ")"), `: ${help}`) : "";
}

/**
 * The field, with `text` in it: {node, signature, text, focus, close, showHistory}. `run` is called for Enter; `range` gives the
 * time that names are looked for in: [start, end], ms.
 */
export function editor(text, { run, range }) {
  const area = el("textarea", {
    rows: 1,
    spellcheck: "false",
    autocomplete: "off",
    autocapitalize: "off",
    dir: "ltr",
    placeholder: "Expression (Enter runs it, Shift+Enter starts a new line)",
    "aria-label": "PromQL expression",
  });
  const ink = el("pre", { class: "ink", "aria-hidden": "true", dir: "ltr" });
  const node = el("div", { class: "field" }, ink, area);
  const drop = dropDown(node, area);
  let waiting = null;
  let asked = null;
  area.value = text;

  // The colours lie under the field's own text, which is transparent: both must be the same, letter by letter.
  const paint = () => {
    ink.replaceChildren(...inked(area.value), "\n");
    area.style.height = "auto";
    area.style.height = `${area.scrollHeight + 2}px`;
  };

  /** Replaces a part of the text so that the browser can undo it. */
  const put = (from, to, insert) => {
    area.focus();
    area.setSelectionRange(from, to);
    if (!document.execCommand("insertText", false, insert)) area.setRangeText(insert, from, to, "end");
    paint();
  };

  const stop = () => {
    clearTimeout(waiting);
    asked?.abort();
    drop.close();
  };

  const take = (place) => (item) => {
    const rest = area.value.slice(place.to);
    let { insert, move = 0, more } = item;
    if (/[( ]$/.test(insert) && rest.startsWith(insert.at(-1))) insert = insert.slice(0, -1);
    // The matcher goes on already.
    if (move < 0 && /^["'`]?\s*[=!]/.test(rest)) [insert, move, more] = [insert.slice(0, -3), 0, false];
    put(place.from, place.to, insert);
    stop();
    area.selectionStart = area.selectionEnd = area.selectionStart + move;
    if (more) complete(true);
  };

  async function complete(wanted) {
    stop();
    const caret = area.selectionStart;
    const before = area.value;
    const place = placeOf(before, caret);
    const inside = ["label", "value", "duration"].includes(place.kind);
    if (place.kind === "nothing" || (!place.word && !inside && !wanted)) return;
    asked = new AbortController();
    const { signal } = asked;
    const [start, end] = range();
    // Without names there is nothing to suggest; running the expression says what is wrong.
    const found = await suggestions(place, { signal, start, end }).catch(() => []);
    if (signal.aborted || area.value !== before || area.selectionStart !== caret || document.activeElement !== area) return;
    // Enter runs what is whole already, and what is unlike all that is known.
    const taken = found[0]?.rank < FAR && !found.some((item) => item.text === place.word);
    drop.show(found.filter((item) => item.text !== place.word), take(place), taken);
  }

  area.addEventListener("input", () => {
    paint();
    stop();
    waiting = setTimeout(complete, WAIT_MS);
  });
  area.addEventListener("keydown", (event) => {
    if (drop.key(event)) return;
    const caret = area.selectionStart;
    if (/^["'`]$/.test(event.key) && area.value[caret] === event.key && caret === area.selectionEnd && placeOf(area.value, caret).quote === event.key) {
      // The quote that closes is there already.
      event.preventDefault();
      area.selectionStart = area.selectionEnd = caret + 1;
      stop();
    } else if (event.key === "Enter" && !event.shiftKey && !event.isComposing) {
      event.preventDefault();
      run();
    } else if (event.key === " " && event.ctrlKey) {
      event.preventDefault();
      complete(true);
    }
  });
  const signature = el("p", { class: "hint clip signature" });
  for (const name of ["input", "keyup", "click"]) area.addEventListener(name, () => signature.replaceChildren(signatureOf(callAt(area.value, area.selectionStart))));
  area.addEventListener("blur", stop);
  area.addEventListener("scroll", () => (ink.scrollTop = area.scrollTop));
  let width = 0;
  new ResizeObserver(() => {
    if (node.clientWidth !== width) paint();
    width = node.clientWidth;
  }).observe(node);

  return {
    node,
    signature,
    get text() {
      return area.value;
    },
    set text(next) {
      put(0, area.value.length, next);
      stop();
    },
    focus: () => area.focus({ preventScroll: true }),
    close: stop,
    showHistory() {
      if (drop.isOpen()) return drop.close();
      area.focus();
      const earlier = store.get("history", []).map((query) => ({ text: query }));
      drop.show(earlier.length ? earlier : [{ text: area.value, side: "no queries in the history" }], ({ text: query }) => {
        put(0, area.value.length, query);
        stop();
        run();
      }, false);
    },
  };
}
