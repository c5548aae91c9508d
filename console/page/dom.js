// SPDX-License-Identifier: Apache-2.0
//
// Builds and updates elements. Clients choose much of the text, so every string goes through
// element() and becomes a text node. Nothing is ever parsed as HTML.

import { link } from "./address.js";

// Controls, line separators, and format characters, which include the bidirectional controls.
const INVISIBLE = /[\p{Cc}\p{Cf}\p{Cs}\p{Zl}\p{Zp}]/gu;

/** Replaces each character that could hide or reorder text with its code, such as <U+202E>. */
export function visible(text) {
  return String(text).replace(INVISIBLE, (character) => {
    const code = character.codePointAt(0).toString(16).toUpperCase();
    return `<U+${code.padStart(4, "0")}>`;
  });
}

/** Children are nodes, text or arrays of them. Null and false are left out, also as attributes. */
export function element(tag, attributes, ...children) {
  const node = document.createElement(tag);
  const isPresent = (value) => value !== null && value !== undefined && value !== false;

  for (const [name, value] of Object.entries(attributes)) {
    if (isPresent(value)) node.setAttribute(name, value);
  }
  for (const child of children.flat(Infinity).filter(isPresent)) {
    node.append(child instanceof Node ? child : visible(child));
  }
  return node;
}

function patchChildren(node, wanted) {
  const children = [...wanted.childNodes];

  while (node.childNodes.length > children.length) node.lastChild.remove();
  children.forEach((child, i) => {
    const old = node.childNodes[i];

    if (!old) {
      node.append(child);
    } else if (old.nodeName !== child.nodeName || !(old instanceof Element)) {
      if (!old.isEqualNode(child)) old.replaceWith(child);
    } else if (!old.isEqualNode(child)) {
      patchAttributes(old, child);
      patchChildren(old, child);
    }
  });
}

// The user controls the attribute `open` of <details>.
function patchAttributes(node, wanted) {
  for (const name of node.getAttributeNames()) {
    if (name !== "open" && !wanted.hasAttribute(name)) node.removeAttribute(name);
  }
  for (const { name, value } of wanted.attributes) {
    if (name !== "open") node.setAttribute(name, value);
  }
}

/** Sets the content of an element. Nodes are reused, so the focus and scroll positions stay. */
export function update(id, ...children) {
  patchChildren(document.getElementById(id), element("div", {}, children));
}

// --- text ---

export const number = (value) => Number(value).toLocaleString("en-US");
export const count = (n, one, many = `${one}s`) => `${number(n)} ${n === 1 ? one : many}`;

/** Shortens a time in RFC 3339 form. All times are UTC, as in the keymoot command. */
export const time = (text) => text?.replace("T", " ").replace(/(\.\d+)?Z$/, "");

export function duration(seconds) {
  if (seconds >= 2 * 86400) return `${Math.floor(seconds / 86400)} days`;
  if (seconds >= 2 * 3600) return `${Math.floor(seconds / 3600)} hours`;
  if (seconds >= 60) return `${Math.floor(seconds / 60)} min`;
  return `${Math.floor(seconds)} s`;
}

export const ago = (ms) => `${duration(Math.max(ms, 0) / 1000)} ago`;

export function bytes(n) {
  const units = ["bytes", "KiB", "MiB", "GiB", "TiB"];
  const power = Math.min(Math.floor(Math.log2(n || 1) / 10), units.length - 1);

  return `${number((n / 1024 ** power).toPrecision(3))} ${units[power]}`;
}

/** Shows what is between backquotes as code. */
export function prose(text) {
  return text.split("`").map((part, i) => (i % 2 ? element("code", {}, part) : part));
}

/** Makes a sentence of a message of the keymoot command. */
export function sentence(text) {
  return text ? `${text[0].toUpperCase()}${text.slice(1)}.` : "";
}

// --- components; a tone is good, warning, critical, info or neutral ---

const STATE_TONES = new Map(Object.entries({
  good: ["active", "valid", "in force", "approved"],
  info: ["invited", "pending", "report-only"],
  warning: ["suspended", "expiring", "not yet valid"],
  critical: ["compromised", "expired", "revoked"],
}).flatMap(([tone, states]) => states.map((state) => [state, tone])));

export const badge = (tone, text) => element("span", { class: `badge ${tone}` }, text);
export const stateBadge = (state) =>
  badge(STATE_TONES.get(state?.split(",")[0]) ?? "neutral", state);
export const anchor = (href, text) => element("a", { href }, text);
export const muted = (text) => element("span", { class: "muted" }, text);
export const code = (text) => element("code", {}, text);
export const empty = (text) => element("p", { class: "empty" }, prose(text));
export const footnote = (text) => element("p", { class: "footnote" }, prose(text));
export const columns = (size, ...items) => element("div", { class: `columns ${size}` }, items);

export function card(title, ...content) {
  return element("section", { class: "card" }, element("h2", {}, title), content);
}

export function notice(tone, title, text) {
  return element("p", { class: `notice ${tone}` }, element("strong", {}, title), " ", prose(text));
}

export function tile({ label, value, note, tone, href }) {
  return element(href ? "a" : "div", { class: "tile", href },
    element("span", {}, label),
    element("strong", { class: tone }, value),
    element("span", {}, note));
}

/** Lists the names and values of an object, except for those without a value. */
export function facts(object, kind = "") {
  return element("dl", { class: `facts ${kind}` }, Object.entries(object).map(
    ([name, value]) => Boolean(value) && [element("dt", {}, name), element("dd", {}, value)]));
}

/** Each choice is [text, address, whether it is selected]. */
export function tabs(choices) {
  return element("span", { class: "tabs" }, choices.map(([text, href, isSelected]) =>
    element("a", { href, "aria-current": isSelected && "true" }, text)));
}

export const identityLink = (name) => name && anchor(link("identity", { name }), name);

/** Links to the page of a key, or of any other object whose kind is not known. */
export function keyLink(token, object, label, view = "key") {
  return token && object ? anchor(link(view, { token, object }), label || object) : label || object;
}

/** Explains why a source has no complete or current data. Returns null if it has. */
export function sourceNotice(source, what) {
  if (source.state === "pending") return notice("neutral", `Reading ${what}…`, "");
  if (source.state === "refused") {
    return notice("neutral", `This identity may not read ${what}.`, sentence(source.message));
  }
  if (source.state === "missing") {
    return notice("warning", "The name was not found.", sentence(source.message));
  }
  if (source.state === "invalid") {
    return notice("warning", "The search is not valid.", sentence(source.message));
  }
  if (source.state !== "ok") {
    return notice("warning", `Cannot read ${what}.`, sentence(source.message));
  }
  if (source.isStale) {
    return notice("neutral", `Reading ${what} again…`,
      `This result is ${duration(source.age_ms / 1000)} old.`);
  }
  return null;
}

/** Returns the number of rows in a source's list, including those that the console left out. */
export function total(source, list) {
  return source.data ? source.data[list].length + (source.data.omitted[list] ?? 0) : 0;
}

/** Says so if the console left out rows of a list. */
export function omissionNote(source, list, command) {
  const n = source.data.omitted[list];

  return n ? footnote(`${number(n)} more are not shown; run \`keymoot ${command}\`.`) : null;
}
