// The rules of `.ci/lint` for JavaScript. The modules of the web console run in a browser.
import js from "@eslint/js";
import globals from "globals";

export default [js.configs.recommended, { languageOptions: { globals: globals.browser }, rules: { eqeqeq: ["error", "smart"] } }];
