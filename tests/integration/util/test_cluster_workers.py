"""The cluster workers of pools and executors give the standard library's answer or a clear error."""

from __future__ import annotations

import decimal
import importlib
import multiprocessing
import os
import sys
import threading
from multiprocessing.shared_memory import SharedMemory

import numpy as np
import pytest

import ftray
from ftray.base import system
from ftray.exceptions import SerializationError
from ftray.util import ActorPool, FtrayExecutor
from ftray.util.multiprocessing import Pool

SESSION = {"num_cpus": 2}
pytestmark = [pytest.mark.usefixtures("session"), pytest.mark.heavy]


def pool():
    return Pool(1, ray_remote_args={"num_cpus": 0})


def executor(**arguments):
    return FtrayExecutor(1, num_cpus=1, **arguments)


both = pytest.mark.parametrize("make", [pool, executor])


def run(make, function, *items):
    with make() as workers:
        return list(workers.map(function, items))


def add_one(value):
    array = value["array"] if isinstance(value, dict) else value
    is_copy = array.flags.owndata
    array += 1
    return {"array": array, "is_copy": is_copy}


@both
@pytest.mark.parametrize("size", [10, 300_000])
def test_arguments_and_results_are_writable_and_large_ones_are_not_copied(make, size):
    array = np.zeros((2, size), order="F")
    array.setflags(write=False)
    for result in run(make, add_one, array, {"array": array}, array):
        result["array"] += 1
        assert (result["array"] == 2).all()
        assert result["is_copy"] == result["array"].flags.owndata == (size == 10)


@both
def test_get_stays_read_only_inside_a_call(make):
    refs = [ftray.put(np.zeros(300_000))]
    assert run(make, lambda refs: ftray.get(refs[0]).flags.writeable, refs) == [False]


def write(target):
    (target.buf if isinstance(target, SharedMemory) else target)[0] = 7


@pytest.fixture
def shared_memory():
    memory = SharedMemory(create=True, size=4)
    yield memory
    memory.close()
    memory.unlink()


@both
def test_writes_reach_the_program_or_raise_on_another_machine(make, tmp_path, shared_memory, monkeypatch):
    mapped = np.memmap(tmp_path / "out", "i8", "w+", offset=8, shape=(3, 4))
    with multiprocessing.get_context("spawn").Manager() as manager:
        shared = manager.dict()
        run(make, write, mapped[::-1, 2], shared_memory, shared)
        assert (mapped[2, 2], mapped.sum(), shared_memory.buf[0], shared[0]) == (7, 7, 7, 7)
        monkeypatch.setattr(system, "hostname", lambda: "elsewhere")
        assert run(make, lambda each: int(each.sum()), mapped) == [7]
        for target, name in ((mapped, "memmap of .*out"), (shared_memory, "SharedMemory"), (shared, "Manager")):
            with pytest.raises(Exception, match=name):
                run(make, write, target)


@both
@pytest.mark.parametrize(("name", "args"), [("Lock", ()), ("Queue", ()), ("Value", ("i",)), ("RawArray", ("i", 2))])
def test_what_only_a_child_can_inherit_is_refused(make, name, args):
    bound = getattr(multiprocessing, name)(*args)
    with pytest.raises(SerializationError, match="of multiprocessing cannot be sent"):
        run(make, lambda _: bound, 0)


@both
def test_workers_inherit_variables_and_arguments_as_of_the_creation(make, monkeypatch):
    def read(_):
        return os.environ.get("DATA_SET"), sys.argv

    at_init = list(sys.argv)
    monkeypatch.setenv("DATA_SET", "north")
    monkeypatch.setattr(sys, "argv", ["script", "--fast"])
    with make() as workers:
        monkeypatch.setenv("DATA_SET", "south")
        assert list(workers.map(read, [0])) == [("north", ["script", "--fast"])]
    assert ftray.get([ftray.remote(read).remote(0) for _ in range(4)]) == [(None, at_init)] * 4


LOOKUP = """
import threading

TABLE = {}
LOCK = threading.Lock()
MISSING = object()
CONNECTION = None

def find(key, default=MISSING):
    with LOCK:
        return TABLE.get(key), default is MISSING

def extend():
    TABLE["b"] = TABLE["a"] + 1

def is_connected(_):
    return CONNECTION is not None
"""


@pytest.fixture
def lookup(tmp_path, monkeypatch):
    name = f"lookup_{os.urandom(4).hex()}"
    (tmp_path / f"{name}.py").write_text(LOOKUP)
    monkeypatch.syspath_prepend(tmp_path)
    yield importlib.import_module(name)
    del sys.modules[name]


@both
def test_workers_inherit_the_data_of_the_programs_modules(make, lookup):
    lookup.TABLE["a"] = 1
    assert run(make, lookup.find, "a") == [(1, True)]
    assert ftray.get([ftray.remote(lookup.find).remote("a") for _ in range(4)]) == [(None, True)] * 4
    lookup.CONNECTION = threading.Lock()
    with pytest.raises(SerializationError, match=r"the global lookup_\w+\.CONNECTION"):
        run(make, lookup.is_connected, 0)


def test_inherited_data_does_not_overwrite_that_of_the_initializer(lookup):
    lookup.TABLE["a"] = 1
    assert run(lambda: executor(initializer=lookup.extend), lookup.find, "b") == [(2, True)]


def test_an_initializer_reaches_only_the_calls_of_its_executor():
    def use_digits(count):
        decimal.getcontext().prec = count

    def digits():
        return decimal.getcontext().prec

    with (
        executor(initializer=use_digits, initargs=(10,)) as fine,
        executor(initializer=use_digits, initargs=(2,)) as rough,
    ):
        assert [each.submit(digits).result() for each in (fine, rough, fine)] == [10, 2, 10]
        assert "FTRAY_EXECUTOR" not in fine.submit(lambda: str(ftray.get_runtime_context().runtime_env)).result()
    assert ftray.get([ftray.remote(digits).remote() for _ in range(4)]) == [28] * 4


def test_a_queued_submission_of_an_actor_pool_keeps_its_value():
    @ftray.remote
    class Echo:
        def echo(self, value):
            return value

    actors = ActorPool([Echo.remote()])
    value = []
    for number in range(3):
        value.append(number)
        actors.submit(lambda actor, each: actor.echo.remote(each), value)
    assert [actors.get_next() for _ in range(3)] == [[0], [0, 1], [0, 1, 2]]
