# SPDX-License-Identifier: Apache-2.0
"""Measures a row. Its sides take turns, and a ratio is the median of those within a round."""

import http.client
import shutil
import statistics
from dataclasses import dataclass, field

from fixture import BUILD

from .settings import BASELINE, RUNS
from .table import TRIPS, Metric
from .work import Call, Command, Request

FAILURES = AssertionError, OSError, http.client.HTTPException


@dataclass
class Series:
    """The figures of one side in a row. It has none if it was left out or has failed."""

    name: str
    values: list = field(default_factory=list)
    trips: float = None
    absent: list = field(default_factory=list)  # programs
    failure: str = None

    def median(self):
        return statistics.median(self.values) if self.values else None

    def ratio_to(self, other):
        ratios = [a / b for a, b in zip(self.values, other.values) if b]
        return statistics.median(ratios) if ratios else None


@dataclass
class Result:
    """One comparison of a row."""

    section: str
    title: str
    metric: Metric
    goal: float
    now: Series
    before: Series = None
    peer: Series = None

    def figure(self):
        """What the goal is for."""
        return self.now.ratio_to(self.peer) if self.peer else self.now.median()

    def is_missed(self):
        if None in (self.goal, figure := self.figure()):
            return False
        return figure < self.goal if self.metric.is_more_better else figure > self.goal

    def times_worse_than(self, other):
        if other is None:
            return None
        return other.ratio_to(self.now) if self.metric.is_more_better else self.now.ratio_to(other)


class _Turn:
    """A side with its work."""

    def __init__(self, stage, kind, build, work):
        self.stage, self.kind, self.build, self.work = stage, kind, build, work
        self.series = Series(kind.name)
        self.series.absent = [p for p in (*kind.programs, *work.programs) if not shutil.which(p)]
        if not self.series.absent:
            stage.launch(kind, build)

    def prepare(self):
        if not self.series.absent:
            self.side = self.stage.side(self.kind, self.build)
        for contents in self.work.given:
            self._attempt(lambda: contents.provide(self.side))

    def _attempt(self, step):
        if self.series.absent or self.series.failure:
            return
        try:
            step()
        except FAILURES as error:
            self.series.values = []
            self.series.failure = str(error).strip() or repr(error)

    def measure(self, metric):
        self._attempt(lambda: self.series.values.append(self.work.measure(self.side)[metric.name]))

    def count_trips(self, link_ms):
        def count():
            for link in self.side.counted.links:
                link.round_trip_s = link_ms / 1000
            self.series.trips = self.work.measure(self.side.counted)[TRIPS.name]

        self._attempt(count)


def measure_row(stage, section, row):
    """Returns a Result for each comparison, and one for the round trips if they have a goal."""
    turns = {}

    def turn(kind, build, work=None):
        if kind and build and (kind, build) not in turns:
            turns[kind, build] = _Turn(stage, kind, build, work or row.work)
        return turns.get((kind, build))

    trios = [
        (turn(each.subject, BUILD), turn(each.subject, BASELINE), turn(each.peer, BUILD, each.work))
        for each in row.comparisons
    ]

    for each in turns.values():
        each.prepare()

    # The order alternates, because a virtual machine slows down under load.
    for number in range(1 if row.is_once else RUNS):
        for each in reversed(turns.values()) if number % 2 else turns.values():
            each.measure(row.metric)

    now, before, _ = trios[0]
    if type(row.work) in (Call, Command, Request) and len(trios) == 1 and not row.is_once:
        for each in filter(None, (now, row.trips and before)):
            each.count_trips(row.link_ms)

    results = [
        Result(section, row.title, row.metric, versus.goal, *(x and x.series for x in trio))
        for versus, trio in zip(row.comparisons, trios)
    ]
    if row.trips:
        counts = (x and _trips_of(x.series) for x in (now, before))
        results.append(Result(section, row.title, TRIPS, row.trips, *counts))
    return results


def _trips_of(series):
    return Series(series.name, [] if series.trips is None else [series.trips])
