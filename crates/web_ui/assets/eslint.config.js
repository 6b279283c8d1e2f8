// Rules for the pages' JavaScript: `make lint`. Not served.

import { realpathSync } from "node:fs";
import { createRequire } from "node:module";

// The recommended rules are installed beside ESLint, so that nothing is installed in this folder.
const { configs } = createRequire(realpathSync(process.argv[1]))("@eslint/js");

const browser = [
  "AbortController", "Blob", "CSS", "CustomEvent", "DOMParser", "IntersectionObserver", "FormData", "ResizeObserver", "TextDecoder", "TextEncoder", "URL", "URLSearchParams", "Node", "addEventListener", "clearTimeout", "document",
  "fetch", "getComputedStyle", "history", "localStorage", "location", "matchMedia", "navigator", "performance", "requestAnimationFrame",
  "sessionStorage", "setInterval", "setTimeout", "window",
];

export default [
  configs.recommended,
  {
    files: ["**/*.js"],
    languageOptions: { ecmaVersion: 2023, sourceType: "module", globals: Object.fromEntries(browser.map((name) => [name, "readonly"])) },
    linterOptions: { reportUnusedDisableDirectives: "error" },
    rules: {
      curly: ["error", "multi-line"],
      eqeqeq: "error",
      "no-eval": "error",
      "no-implied-eval": "error",
      "no-new-func": "error",
      "no-restricted-properties": ["error", ...["innerHTML", "outerHTML", "insertAdjacentHTML", "write"].map((property) => ({ property, message: "Text from servers must stay text: use el()." }))],
      "no-shadow": "error",
      "no-use-before-define": ["error", { functions: false, variables: false }],
      "no-var": "error",
      "object-shorthand": "error",
      "prefer-const": ["error", { destructuring: "all" }],
      "prefer-template": "off",
      "require-atomic-updates": "off",
    },
  },
  { files: ["**/eslint.config.js"], languageOptions: { globals: { process: "readonly" } } },
];
