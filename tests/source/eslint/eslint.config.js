// SPDX-License-Identifier: Apache-2.0
//
// ESLint's recommended rules, for tests/source/lint.

import js from "@eslint/js";
import globals from "globals";

export default [
  js.configs.recommended,
  { files: ["console/page/**"], languageOptions: { globals: globals.browser } },
  { ignores: ["console/page/**"], languageOptions: { globals: globals.node } },
];
