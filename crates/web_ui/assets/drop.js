// The list below a text field: suggestions, or earlier expressions. The field keeps the focus; screen readers are told which
// entry is marked.

import { el } from "./base.js";

let lists = 0;

/** A list below `field` (its box is `anchor`). Entries: {text, side, help}. */
export function dropDown(anchor, field) {
  const id = `list-${++lists}`;
  let box = null;
  let rows = [];
  let items = [];
  let on = -1;
  let choose = null;
  const help = el("p", { class: "help" });
  for (const [name, value] of Object.entries({ "aria-autocomplete": "list", "aria-haspopup": "listbox", "aria-controls": id })) field.setAttribute(name, value);

  const mark = (next) => {
    rows[on]?.setAttribute("aria-selected", "false");
    on = next;
    rows[on]?.setAttribute("aria-selected", "true");
    rows[on]?.scrollIntoView({ block: "nearest" });
    if (on < 0) field.removeAttribute("aria-activedescendant");
    else field.setAttribute("aria-activedescendant", rows[on].id);
    help.textContent = "";
    help.append(el("span", {}, items[on]?.help ?? ""));
    help.hidden = !items[on]?.help;
  };
  const close = () => {
    box?.remove();
    box = null;
    field.removeAttribute("aria-activedescendant");
  };
  const take = (at) => {
    const item = items[at];
    close();
    choose(item);
  };
  return {
    close,
    isOpen: () => box !== null,
    /** Shows entries, the first one marked or none; `onChoose` gets the one that is taken. */
    show(list, onChoose, marked) {
      close();
      if (!list.length) return;
      [items, choose, on] = [list, onChoose, -1];
      rows = items.map(({ text, side }, at) => el("div", {
        role: "option",
        id: `${id}-${at}`,
        "aria-selected": "false",
        onmousedown: (event) => {
          event.preventDefault();
          take(at);
        },
      }, el("bdi", {}, text), side ? el("small", {}, side) : null));
      box = el("div", { class: "drop" }, el("div", { role: "listbox", id, "aria-label": "Suggestions" }, rows), help);
      anchor.append(box);
      mark(marked ? 0 : -1);
    },
    /** Handles a key; true when it was used. */
    key(event) {
      if (!box || event.isComposing) return false;
      const plain = !event.shiftKey && !event.ctrlKey && !event.altKey && !event.metaKey;
      const page = { PageDown: 8, PageUp: -8 }[event.key];
      if (!plain) return false;
      if (event.key === "ArrowDown") mark((on + 1) % items.length);
      else if (event.key === "ArrowUp") mark(on <= 0 ? items.length - 1 : on - 1);
      else if (page) mark(Math.max(0, Math.min(items.length - 1, on + page)));
      else if (event.key === "Escape") close();
      else if (event.key === "Enter" && on >= 0) take(on);
      else if (event.key === "Tab") take(Math.max(0, on));
      else return false;
      event.preventDefault();
      return true;
    },
  };
}
