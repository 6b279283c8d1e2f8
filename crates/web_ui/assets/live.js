// Pages that are left open and looked at now and then: what they show is asked for again and again.

import { el, errorNote, note, when } from "./base.js";
import { loading } from "./parts.js";

/** What takes long is asked for so much more rarely. */
const SHARE = 10;

/**
 * Fills `main` with what `draw(await load())` gives, anew every `every` ms. Waits while nobody looks, a dialog is open, a button is
 * held down or text in it is selected. Elements with the same `data-key` keep the focus, and their place under the mouse. What cannot be
 * asked for is said above what was seen last. Gives {first, look, redraw}: `first` is a promise of the first look, `look` asks at
 * once, `redraw` draws what is known. With `onLoad`, only the drawing waits for the user: loading goes on, and it gets each result.
 * @param {((data: any) => void) | undefined} [onLoad]
 */
export function live(main, every, load, draw, onLoad) {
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
  const hasSelection = () => {
    const selection = window.getSelection();
    return !selection.isCollapsed && selection.containsNode(shown, true);
  };
  const isInUse = () => held || document.querySelector("dialog[open]") || hasSelection();
  const refresh = async (mayDraw) => {
    const mine = ++asked;
    try {
      const found = await load();
      if (mine !== asked) return;
      onLoad?.(found);
      if (!mayDraw()) return;
      last = found;
      redraw();
      stale.replaceChildren();
    } catch (error) {
      if (mine === asked) stale.replaceChildren(errorNote(error), last === null ? "" : el("p", { class: "hint" }, "The data below is out of date."));
    }
  };
  const look = () => refresh(() => true);
  const lookUnlessPaused = async () => {
    if (document.hidden) return;
    if (!isInUse()) return look();
    // A forgotten selection must not pass old data off as current.
    if (!held && hasSelection() && !stale.hasChildNodes()) stale.append(note("warn", "Updates are paused while text is selected."));
    if (onLoad) await refresh(() => !isInUse());
  };
  const later = (begun) => void setTimeout(again, Math.max(every, SHARE * (performance.now() - begun)));
  const again = async () => {
    const begun = performance.now();
    await lookUnlessPaused();
    later(begun);
  };
  shown.addEventListener("pointerdown", () => (held = true));
  for (const name of ["pointerup", "pointercancel"]) addEventListener(name, () => (held = false));
  // Who comes back to the page sees what is, not what was.
  document.addEventListener("visibilitychange", lookUnlessPaused);
  when("zone", shown, redraw);
  const begun = performance.now();
  const first = look().then(() => later(begun));
  return { first, look, redraw };
}
