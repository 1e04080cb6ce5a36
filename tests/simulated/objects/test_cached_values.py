"""`put(value, cached=True)` is deserialised once in each process, and kept no longer than its object."""

from __future__ import annotations

import signal
import time

import numpy as np
import pytest
from support.simulation import simulated

import ftray
from ftray.base import system
from ftray.features.current_core import get_core

STORED = 200_000
MIB = 1 << 20


class Table:
    """Appends `+` to a file when it is deserialised, and `-` when such a copy is freed."""

    is_copy = False

    def __init__(self, path, *contents):
        self.path = path
        self.contents = contents

    def __setstate__(self, state):
        vars(self).update(state, is_copy=True)
        self.note("+")

    def __del__(self):
        if self.is_copy:
            self.note("-")

    def note(self, sign):
        with open(self.path, "a") as file:
            file.write(sign)


def share(path, *contents, **options):
    return ftray.put(Table(path, *contents), cached=True, **options)


@ftray.remote
def read(*tables):
    return [(ftray.get(each[0]) if isinstance(each, list) else each).path.name for each in tables]


@ftray.remote
class Holder:
    def read(self, table):
        return table.path.name

    def share(self, path):
        return share(path), (ftray.get_runtime_context().get_node_id(), system.getpid())


def events(path):
    time.sleep(2)
    return path.read_text()


@pytest.mark.parametrize("size", [10, STORED])
@simulated(cpus=1)
def test_each_process_loads_once_and_frees_with_the_object(cluster, tmp_path, size):
    table = share(tmp_path / "a", np.zeros(size), ftray.put(bytes(STORED)), copies=2)
    plain = ftray.put(Table(tmp_path / "b", bytes(size)))
    assert ftray.get([read.remote(table, plain, [table]) for _ in range(3)]) == [["a", "b", "a"]] * 3
    assert (events(tmp_path / "a"), events(tmp_path / "b")) == ("+", "+-" * 3)
    assert ftray.get(table) is ftray.get([table])[0]
    del table, plain
    assert events(tmp_path / "a") == "++--"
    assert not get_core().runtime.entries and not get_core().objects.cache.watched
    for host in cluster.world.cluster.hosts:
        assert cluster.query(host, "status")["store"]["used_bytes"] == 0


@simulated(nodes=0, driver_cpus=1, settings={"cached_bytes_max": 5 * STORED // 2})
def test_the_least_recently_used_values_make_room(cluster, tmp_path):
    tables = {name: share(tmp_path / name, bytes(STORED * (3 if name == "d" else 1))) for name in "abcd"}
    for names, expected in ("abaca", {"a": "+", "b": "+-", "c": "+"}), ("dd", {"a": "+-", "c": "+-", "d": "+"}):
        ftray.get([read.remote(tables[name]) for name in names])
        assert {name: events(tmp_path / name) for name in expected} == expected


@simulated(nodes=0, driver_cpus=1, store_bytes=4 * MIB)
def test_a_full_store_takes_back_only_the_values_that_view_it(cluster, tmp_path):
    tables = share(tmp_path / "array", np.zeros(2 * MIB, "u1")), share(tmp_path / "text", "x" * STORED)
    ftray.get(read.remote(*tables))
    assert len(ftray.get(ftray.put(bytes(3 * MIB)))) == 3 * MIB
    assert (events(tmp_path / "array"), events(tmp_path / "text")) == ("+-", "+")
    assert ftray.get(read.remote(*tables)) == ["array", "text"]


@pytest.mark.parametrize("has_successor", [True, False])
@simulated()
def test_a_value_is_freed_although_its_owner_has_died(cluster, tmp_path, has_successor):
    owner = Holder.remote()
    reader = Holder.remote()
    table, where = ftray.get(owner.share.remote(tmp_path / "a"))
    ftray.get(reader.read.remote(table))
    if has_successor:
        cluster.process(*where).send_signal(signal.SIGKILL)
        time.sleep(2)
        ftray.get([reader.read.remote(table) for _ in range(3)])
        assert events(tmp_path / "a") in ("+", "+-+")
        del table
    else:
        ftray.kill(owner)
    assert events(tmp_path / "a").endswith("+-")


@simulated(nodes=0, driver_cpus=1)
def test_an_owner_forgets_the_readers_that_have_exited(cluster, tmp_path):
    table = share(tmp_path / "a")
    ftray.get(ftray.remote(max_calls=1)(lambda table: time.sleep(1)).remote(table))
    time.sleep(2)
    assert get_core().objects.cache.watched == {table.binary(): {}}


@simulated(nodes=0, driver_cpus=1)
def test_values_of_any_form_load_unchanged_and_are_freed(cluster):
    for value in None, b"x" * STORED, np.arange(8), np.zeros(0), np.ones((200, 300), order="F"):
        for cached in False, True, False:
            assert np.array_equal(ftray.get(ftray.put(value, cached=cached)), value)
    time.sleep(2)
    assert not get_core().objects.cache.values
    with pytest.raises(TypeError, match="must be a bool"):
        ftray.put(1, cached="no")
