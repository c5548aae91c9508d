// SPDX-License-Identifier: Apache-2.0
//
// Shows a policy, and the differences between two.

import { element, empty } from "./dom.js";

const CONTEXT = 3; // unchanged lines around a change
const CELLS_MAX = 16e6; // of the comparison; longer texts are shown as replaced entirely
const TONES = { "+": "good", "-": "critical" };

const linesOf = (text) => text.replace(/\n$/, "").split("\n");

/** Returns [sign, text] for each line, from the longest common subsequence of `a` and `b`. */
function compare(a, b) {
  const width = b.length + 1;
  const lines = [];

  if (a.length * b.length > CELLS_MAX) {
    return [...a.map((text) => ["-", text]), ...b.map((text) => ["+", text])];
  }

  const lengths = new Uint16Array((a.length + 1) * width);
  const at = (i, k) => lengths[i * width + k];
  for (let i = a.length - 1; i >= 0; i--) {
    for (let k = b.length - 1; k >= 0; k--) {
      lengths[i * width + k] =
        a[i] === b[k] ? at(i + 1, k + 1) + 1 : Math.max(at(i + 1, k), at(i, k + 1));
    }
  }

  for (let i = 0, k = 0; i < a.length || k < b.length;) {
    if (a[i] === b[k]) {
      lines.push([" ", a[i++]]);
      k++;
    } else if (k === b.length || (i < a.length && at(i + 1, k) >= at(i, k + 1))) {
      lines.push(["-", a[i++]]);
    } else {
      lines.push(["+", b[k++]]);
    }
  }
  return lines;
}

// Padding could wrap the rest of a comment, which would then look like a rule on a line of its own.
const withoutPadding = (text) => text.replace(/\s{40,}/g, ({ length }) => ` <${length} spaces> `);

function line(margin, text, tone) {
  return element("div", { class: tone ?? (/^\s*#/.test(text) && "muted"), "data-margin": margin },
    element("code", {}, withoutPadding(text) || " "));
}

export function listing(text) {
  return element("div", { class: "listing" }, linesOf(text).map((each, i) => line(i + 1, each)));
}

export function diff(oldText, newText) {
  const lines = compare(linesOf(oldText), linesOf(newText));
  const isChange = ([sign]) => sign !== " ";
  const isShown = (i) => lines.slice(Math.max(i - CONTEXT, 0), i + CONTEXT + 1).some(isChange);

  if (!lines.some(isChange)) return empty("No line differs.");

  return element("div", { class: "listing" }, lines.map(([sign, text], i) => {
    if (isShown(i)) return line(sign, text, TONES[sign]);
    return (i === 0 || isShown(i - 1)) && line("", "unchanged lines", "neutral");
  }));
}
