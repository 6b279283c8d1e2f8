// @ts-check
// Markdown and HTML as sanitised elements, for text panels and the manual.

import { el, visible } from "./base.js";

/**
 * A web address, or that of a page of the manual; null for anything else, such as `javascript:`.
 * @param {string} url
 */
export function safeUrl(url) {
  const [, page, anchor = ""] = /^docs\/([\w/-]+\.md)(#[\w-]*)?$/.exec(url) ?? [];
  return page ? `manual?page=${page}${anchor}` : /^https?:\/\//i.test(url) ? url : null;
}

/** Without `class`, `id` and `style`, content cannot imitate or cover other parts of the page. */
const SANITISER_SETTINGS = {
  ALLOWED_TAGS: `a b blockquote br center code dd del details div dl dt em h1 h2 h3 h4 h5 h6 hr i iframe img kbd li ol p pre
    s small span strong sub summary sup table tbody td tfoot th thead tr u ul`.split(/\s+/),
  ALLOWED_ATTR: ["href", "title", "alt", "align", "start", "colspan", "rowspan", "open"],
  ALLOW_DATA_ATTR: false,
  ALLOW_ARIA_ATTR: false,
  RETURN_DOM_FRAGMENT: true,
};

/**
 * @typedef {object} RenderOptions
 * @property {boolean} [isHtml] Whether the source is HTML instead of Markdown.
 * @property {{pattern: RegExp, valueOf: (reference: string) => string}} [variables] References to replace with plain text.
 * @property {(url: string) => string | null} [resolve] Returns the address of a link, or null if it is unsafe.
 * @property {(what: string) => void} [omitted] Is called for content that cannot be shown.
 */

/**
 * Replaces references to variables with plain words. Markdown would read the underscores of `$__range` as emphasis, and a
 * value that is inserted before parsing could become markup.
 * @param {string} source
 * @param {RenderOptions["variables"]} variables
 * @returns {[string, (text: string) => string]} The source, and a function that replaces the words with the values.
 */
function withPlaceholders(source, variables) {
  if (!variables) return [source, (text) => text];
  let marker = "variable";
  while (source.includes(marker)) marker += "x";
  /** @type {string[]} */
  const values = [];
  return [
    source.replace(variables.pattern, (reference) => `${marker}${values.push(variables.valueOf(reference)) - 1}z`),
    (text) => text.replace(new RegExp(`${marker}(\\d+)z`, "g"), (word, index) => values[index] ?? word),
  ];
}

/**
 * Adapts sanitised content to the page that shows it.
 * @param {DocumentFragment} content
 * @param {(text: string) => string} fill
 * @param {RenderOptions} options
 */
function adapt(content, fill, { resolve = safeUrl, omitted }) {
  // The content security policy forbids images and frames from other origins.
  for (const node of content.querySelectorAll("img, iframe")) {
    omitted?.(node.localName === "img" ? "images" : "embedded pages");
    node.replaceWith(node.getAttribute("alt") ?? "");
  }
  const texts = document.createTreeWalker(content, window.NodeFilter.SHOW_TEXT);
  while (texts.nextNode()) texts.currentNode.nodeValue = visible(fill(texts.currentNode.nodeValue ?? ""));
  for (const node of content.querySelectorAll("[title]")) {
    node.setAttribute("title", visible(fill(node.getAttribute("title") ?? "")));
  }
  for (const link of content.querySelectorAll("[href]")) {
    const url = resolve(fill(link.getAttribute("href") ?? ""));
    if (url) link.setAttribute("href", url);
    else link.removeAttribute("href");
    link.setAttribute("rel", "noreferrer");
  }
  // The page has the only h1.
  for (const heading of content.querySelectorAll("h1, h2, h3, h4, h5, h6")) {
    const anchor = (heading.textContent ?? "")
      .toLowerCase()
      .replace(/[^\w -]/g, "")
      .replaceAll(" ", "-");
    const level = Math.min(6, Number(heading.localName[1]) + 1);
    heading.replaceWith(el(`h${level}`, { "data-anchor": anchor }, [...heading.childNodes]));
  }
  for (const table of content.querySelectorAll("table")) {
    const scroller = el("div", { class: "scroll" });
    table.replaceWith(scroller);
    scroller.append(table);
  }
}

/** @param {string} path */
const loadLibrary = async (path) => (await import(`./vendor/${path}`)).default;

/**
 * Loads the libraries, which most pages do not need, and returns the function that renders.
 * @returns {Promise<(source: string, options?: RenderOptions) => DocumentFragment>}
 */
export async function loadMarkdown() {
  const [MarkdownIt, purifier] = await Promise.all(
    ["markdown-it/markdown-it.esm.min.mjs", "dompurify/purify.es.mjs"].map(loadLibrary),
  );
  const parser = new MarkdownIt({ html: true, linkify: true });
  // Otherwise a file name such as README.md would be taken for a host name.
  parser.linkify.set({ fuzzyLink: false, fuzzyEmail: false });
  // markdown-it aligns table cells with inline styles, which the content security policy forbids.
  parser.core.ruler.push("align", (/** @type {{tokens: {attrs: string[][] | null}[]}} */ { tokens }) => {
    for (const token of tokens) {
      token.attrs &&= token.attrs.map(([name, value]) =>
        name === "style" ? ["align", value.split(":")[1]] : [name, value],
      );
    }
  });

  return (source, options = {}) => {
    const [text, fill] = withPlaceholders(source, options.variables);
    const content = purifier.sanitize(options.isHtml ? text : parser.render(text), SANITISER_SETTINGS);
    adapt(content, fill, options);
    return content;
  };
}
