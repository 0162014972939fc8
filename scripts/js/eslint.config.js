// @ts-check
// The lints of the dashboard. scripts/setup copies this file to .vendor/js, beside the packages that it imports.
import js from "@eslint/js";
import globals from "globals";

export default [js.configs.recommended, { languageOptions: { globals: globals.browser } }];
