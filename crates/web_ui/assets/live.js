// Pages that are left open and looked at now and then: what they show is asked for again and again.

import { el, errorNote, when } from "./base.js";
import { loading } from "./parts.js";

/** What takes long is asked for so much more rarely. */
const SHARE = 10;

/**
 * Fills `main` with what `draw(await load())` gives, anew every `every` ms. Waits while nobody looks, a dialog is open, a button is
 * held down or text is selected. Elements with the same `data-key` keep the focus, and their place under the mouse. What cannot be
 * asked for is said above what was seen last. Gives {first, look, redraw}: `first` is a promise of the first look, `look` asks at
 * once, `redraw` draws what is known.
 */
export function live(main, every, load, draw) {
  const [stale, shown] = [el("div", {}), el("div", {}, loading())];
  main.replaceChildren(stale, shown);
  let last = null;
  let asked = 0;
  let held = false;
  const keyed = (key) => key && [...shown.querySelectorAll("[data-key]")].find((node) => node.dataset.key === key);
  const redraw = () => {
    if (last === null) return;
    const focused = shown.contains(document.activeElement) ? document.activeElement.dataset.key : undefined;
    const under = shown.querySelector("[data-key]:hover");
    const top = under?.getBoundingClientRect().top;
    shown.replaceChildren(...[draw(last)].flat());
    keyed(focused)?.focus({ preventScroll: true });
    // What is about to be clicked stays where it is, whatever has come above it.
    const moved = keyed(under?.dataset.key);
    if (moved) window.scrollBy(0, moved.getBoundingClientRect().top - top);
  };
  const look = async () => {
    const mine = ++asked;
    try {
      const found = await load();
      if (mine !== asked) return;
      last = found;
      redraw();
      stale.replaceChildren();
    } catch (error) {
      if (mine === asked) stale.replaceChildren(errorNote(error), last === null ? "" : el("p", { class: "hint" }, "The data below is out of date."));
    }
  };
  const busy = () => document.hidden || held || document.querySelector("dialog[open]") || !window.getSelection().isCollapsed;
  const later = (begun) => void setTimeout(again, Math.max(every, SHARE * (performance.now() - begun)));
  const again = async () => {
    const begun = performance.now();
    if (!busy()) await look();
    later(begun);
  };
  shown.addEventListener("pointerdown", () => (held = true));
  for (const name of ["pointerup", "pointercancel"]) addEventListener(name, () => (held = false));
  // Who comes back to the page sees what is, not what was.
  document.addEventListener("visibilitychange", () => busy() || look());
  when("zone", shown, redraw);
  const begun = performance.now();
  const first = look().then(() => later(begun));
  return { first, look, redraw };
}
