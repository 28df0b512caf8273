// JavaScript here runs in the browser (the status page), or in Node.js (tools and tests).
const js = require("@eslint/js");
const globals = require("globals");

module.exports = [
  js.configs.recommended,
  { files: ["crates/**"], languageOptions: { globals: globals.browser } },
  { ignores: ["crates/**"], languageOptions: { globals: globals.node } },
];
