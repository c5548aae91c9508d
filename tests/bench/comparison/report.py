# SPDX-License-Identifier: Apache-2.0
"""Prints the results in 80 columns."""

import textwrap

from .table import TRIPS

WORST = 15
SLOWER = 1.25  # a change by less is often noise
COLUMNS = "{:35.35}{:>8}{:>9}{:>10}{:>6}{:>6}{:>6}"
UNITS = ("s", 1), ("ms", 1e3), ("us", 1e6)
SUMMARY = "{:60.60}{:>10}{:>10}"


def _number(value):
    if value is None:
        return "-"
    return f"{value:,.0f}" if value >= 99.5 else f"{float(f'{value:.3g}'):.{1 + (value < 10)}f}"


def _count(value):
    return "" if value is None else f"{value:.0f}" if value >= 9.95 else f"{round(value, 1):g}"


def _value(metric, value):
    if value is not None and metric is TRIPS:
        return _count(value)
    if value is None or not metric.name.endswith(("cpu_s", "elapsed_s")):
        return _number(value)

    unit, scale = next((each for each in UNITS if value * each[1] >= 0.9995), UNITS[-1])
    return f"{_number(value * scale)} {unit}"


def _cell(metric, series):
    if series is None:
        return ""
    return "failed" if series.failure else _value(metric, series.median())


def _goal(result):
    if result.goal is None:
        return ""
    return f"{'!' * result.is_missed()}{result.goal:g}"


def _sides(result):
    names = [result.now.name] if result.now.name != "keymoot" or not result.peer else []
    return " ".join([*names, "/", result.peer.name] if result.peer else names)


class Table:
    def __init__(self):
        self.heading = None

    def print_row(self, results):
        first, *others = [result for result in results if result.metric is not TRIPS]
        self._print_heading(first, "peer" if others else first.peer and first.peer.name)
        if others:
            print(first.title)

        for result in results:
            title = f"  {_sides(result)}" if others else result.title
            cells = (_cell(result.metric, x) for x in (result.before, result.now, result.peer))
            ratio = _number(result.figure()) if result.peer else ""
            line = COLUMNS.format(
                "  round trips" if result.metric is TRIPS else title,
                *(*cells, ratio, _goal(result), _count(result.now.trips)),
            )
            print(line.rstrip(), flush=True)

    def _print_heading(self, result, peer):
        subject = "keymoot" if peer == "peer" or not peer else result.now.name
        names = "before" if result.before else "", subject, peer or "", "ratio" if peer else ""
        heading = COLUMNS.format(f"# {result.metric.title}", *names, "goal", "trips")
        if heading != self.heading:
            print(heading)
        self.heading = heading


def _print_list(heading, columns, lines):
    if lines:
        print("\n" + SUMMARY.format(heading, *columns))
    for result, *cells in lines:
        sides = "round trips" if result.metric is TRIPS else _sides(result).removeprefix("keymoot")
        print(SUMMARY.format(f"{result.section}: {result.title} {sides}", *cells))


def _ranked(results, other, above):
    pairs = [(result.times_worse_than(other(result)) or 0, result) for result in results]
    pairs.sort(key=lambda pair: -pair[0])
    return [(r, _count(r.now.trips), _number(ratio)) for ratio, r in pairs[:WORST] if ratio > above]


def _notes(results):
    for result in results:
        for prefix, series in ("", result.now), ("before: ", result.before), ("", result.peer):
            if series and series.absent:
                yield f"Left out: what needs {' and '.join(series.absent)}, which is not installed."
            elif series and series.failure:
                where = f"{result.section}: {result.title}: {prefix}{series.name}"
                yield f"Failed: {where}: {series.failure[-300:]}"


def print_summary(results):
    for note in dict.fromkeys(_notes(results)):
        print(textwrap.fill(note, 80, subsequent_indent="  "))

    missed = [
        (r, f"{r.goal:g}", _number(r.figure()) if r.peer else _value(r.metric, r.figure()))
        for r in results
        if r.is_missed()
    ]
    _print_list("Missed goals", ("goal", "result"), missed)

    columns = "trips", "times"
    _print_list("Worse than before", columns, _ranked(results, lambda r: r.before, SLOWER))
    _print_list("The worst ratios to a peer", columns, _ranked(results, lambda r: r.peer, 0))
