"""A program gets one hint if its time goes into loading or sending one value again and again, and otherwise none."""

from __future__ import annotations

import time

import numpy as np
import pytest
from support.simulation import simulated

import ftray
from ftray.owner.shell.objects.waste_hints import Streaks

CALLS = range(16)


class Table:
    def __init__(self, dump_s=0, load_s=0, rows=None):
        self.dump_s = dump_s
        self.load_s = load_s
        self.rows = "a" * 200_000 if rows is None else rows

    def __getstate__(self):
        time.sleep(self.dump_s)
        return vars(self)

    def __setstate__(self, state):
        time.sleep(state["load_s"])


@ftray.remote
def look_up(key, table, work_s=0):
    if isinstance(table, list):
        ftray.get(table)
    time.sleep(work_s)


@ftray.remote
class Index:
    def find(self, key, table):
        pass


def call(function, table, **more):
    ftray.get([function.remote("k" * number, table, **more) for number in CALLS])


def hints(cluster):
    time.sleep(1)
    return [line for line in cluster.world.sim.log if "again and again" in line]


WASTEFUL = {
    "argument": (lambda: call(look_up, ftray.put(Table(load_s=0.5))), "look_up deserialises"),
    "nested": (lambda: call(look_up, [ftray.put(Table(load_s=0.5))]), "look_up deserialises"),
    "method": (lambda: call(Index.remote().find, ftray.put(Table(load_s=0.5))), "find deserialises"),
    "by value": (lambda: call(look_up, Table(dump_s=0.5)), "look_up gets the same large argument 2"),
    "array": (lambda: call(Index.remote().find, Table(dump_s=0.5, rows=np.ones(20_000))), "Index.find gets the same"),
}


@pytest.mark.parametrize("case", WASTEFUL)
@simulated(nodes=0, driver_cpus=2)
def test_the_driver_logs_one_hint_with_the_function_and_the_remedy(cluster, case):
    program, words = WASTEFUL[case]
    program()
    (hint,) = hints(cluster)
    assert "/driver[" in hint and words in hint and "ftray.put(value, cached=True)" in hint


@simulated(nodes=0, driver_cpus=2, settings={"cached_bytes_max": 0})
def test_a_value_that_does_not_stay_cached_has_another_remedy(cluster):
    call(look_up, ftray.put(Table(load_s=0.5), cached=True))
    (hint,) = hints(cluster)
    assert "cached_bytes_max" in hint


@simulated(nodes=0, driver_cpus=1)
def test_no_hint_without_need_or_remedy(cluster):
    def of_a_library(key, table):
        pass

    of_a_library.__module__ = "ftray.util"
    call(ftray.remote(of_a_library), ftray.put(Table(load_s=0.5)))
    call(look_up, ftray.put(Table(load_s=0.5), cached=True))
    call(look_up, ftray.put(Table(load_s=0.05)))
    call(look_up, ftray.put(Table(load_s=0.5)), work_s=0.6)
    call(look_up, Table(dump_s=0.2), work_s=1.5)
    changing = Table(dump_s=0.5)
    for make in lambda number: np.full(20_000, number), lambda number: str(number) * 200_000:
        for number in range(9):
            changing.rows = make(number)
            ftray.get(look_up.remote("", changing))
    assert hints(cluster) == []


def test_the_steps_of_concurrent_threads_count_once():
    streaks = Streaks()
    assert not any(streaks.add("table", 1.0, 1 + thread / 100) for thread in range(20))
