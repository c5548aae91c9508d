// SPDX-License-Identifier: Apache-2.0
//
// Tables, whose headings sort them. The order is a parameter of the address: the name of a column,
// after a "-" if it descends.
//
// Each column is [heading, function from a row to its cell, optional classes]. The classes are
// "text", "number" and, for phones, "wide" (on a line of its own) and "minor" (left out).

import { linkWith, parse } from "./address.js";
import { element, muted, number } from "./dom.js";

const NO_VALUE = "–";
const collator = new Intl.Collator("en-US", { numeric: true });

function orderOf(parameter) {
  const text = parse().parameters[parameter] ?? "";

  return { name: text.replace(/^-/, ""), isDescending: text.startsWith("-") };
}

function heading([title, , kind], name, parameter, otherChanges) {
  const order = orderOf(parameter);
  const direction = order.name === name && (order.isDescending ? "descending" : "ascending");
  const href = linkWith({
    ...otherChanges,
    [parameter]: direction === "ascending" ? `-${name}` : name,
  });

  return element("th", { scope: "col", class: kind, "aria-sort": direction },
    element("a", { href }, title));
}

function line(columns, row) {
  return element("tr", {}, columns.map(([title, cell, kind = ""]) => {
    const content = cell(row);

    return element("td", { class: content ? kind : `${kind} minor`, "data-label": title },
      content || muted(NO_VALUE));
  }));
}

function frame(label, headings, lines) {
  return element("div", { class: "scroll", tabindex: 0, role: "group", "aria-label": label },
    element("table", {},
      element("thead", {}, element("tr", { class: lines.length < 2 && "minor" }, headings)),
      element("tbody", {}, lines)));
}

/** Sorts by the text of a column. Cells without a value come last in both directions. */
function sortLines(lines, index, isDescending) {
  const textOf = (tr) => tr.cells[index].textContent.replace(/(?<=\d),(?=\d{3})/g, "");

  return lines.map((tr) => [textOf(tr), tr])
    .sort(([a], [b]) => (a === NO_VALUE) - (b === NO_VALUE) ||
      (isDescending ? collator.compare(b, a) : collator.compare(a, b)))
    .map(([, tr]) => tr);
}

/** A table that the page sorts, because it has all the rows. */
export function table(label, columns, rows) {
  const parameter = `sort.${label}`;
  const { name, isDescending } = orderOf(parameter);
  const index = columns.findIndex(([title]) => title === name);
  const lines = rows.map((row) => line(columns, row));

  return frame(label, columns.map((column) => heading(column, column[0], parameter)),
    index < 0 ? lines : sortLines(lines, index, isDescending));
}

function pager(page) {
  const offset = Number(parse().parameters.offset) || 0;
  const end = offset + page.rows.length;
  const button = (text, target, isEnabled) => element("a", {
    class: "button",
    href: linkWith({ offset: isEnabled ? target : offset }),
    "aria-disabled": !isEnabled && "true",
  }, text);

  return element("div", { class: "pager" },
    muted(`${number(Math.min(offset + 1, end))}–${number(end)} of ${number(page.matches)}`),
    button("Previous", Math.max(offset - page.page_rows, 0), offset > 0),
    button("Next", end, end < page.matches));
}

/** One page of a list that the console sorts. `columns` maps the field to sort by to its column. */
export function pagedTable(label, columns, page) {
  const headings = Object.entries(columns).map(
    ([field, column]) => heading(column, field, "sort", { offset: null }));

  return [
    frame(label, headings, page.rows.map((row) => line(Object.values(columns), row))),
    pager(page),
  ];
}
