// SPDX-License-Identifier: Apache-2.0
//
// Reads and writes the page's address, #VIEW?PARAMETERS, which holds the reader's choices.

/** Returns {view, parameters}. The view may be one that does not exist. */
export function parse(hash = location.hash) {
  const [, view, search] = /^#?([^?]*)\??(.*)$/.exec(hash);

  return { view, parameters: Object.fromEntries(new URLSearchParams(search)) };
}

/** Returns the address of a view. Parameters that are null are left out. */
export function link(view, parameters = {}) {
  const query = new URLSearchParams(Object.entries(parameters).filter(([, v]) => v !== null));

  return `#${view}?${query}`.replace(/\?$/, "");
}

/** Returns the present address with other values for some parameters. */
export function linkWith(changes) {
  const { view, parameters } = parse();

  return link(view, { ...parameters, ...changes });
}

/** Leaves out the parameters that order a table: "sort" and "sort.LABEL". */
export function unsorted(parameters) {
  return Object.fromEntries(Object.entries(parameters).filter(([name]) => !/^sort\b/.test(name)));
}
