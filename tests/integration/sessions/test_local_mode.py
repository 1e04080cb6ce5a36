"""`init(local_mode=True)`: tasks and actors run in this process, at the call, and the interface is as ever."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import threading
import time
from collections.abc import AsyncIterator, Iterator
from typing import Any

import numpy as np
import pytest
import trio

import ftray
from ftray import exceptions
from ftray.driver.local import backlog
from ftray.util import state

SESSION = {"local_mode": True, "num_cpus": 4, "namespace": "team", "runtime_env": {"env_vars": {"OF_JOB": "1"}}}
pytestmark = pytest.mark.usefixtures("session")

ran: list[Any] = []


def note(what: Any) -> None:
    """In this module, which tasks know by its name: they run in this process."""
    sys.modules[__name__].ran.append(what)  # type: ignore[attr-defined]


@pytest.fixture(autouse=True)
def _nothing_ran() -> None:
    ran.clear()


@ftray.remote
def add(a: int, b: int = 0) -> int:
    note((a, b, os.getpid()))
    return a + b


@ftray.remote
def count(n: int) -> Iterator[int]:
    for index in range(n):
        note(index)
        yield index


@ftray.remote
def fail(kind: type[BaseException]) -> None:
    raise kind("mine")


def interrupted() -> Iterator[int]:
    raise KeyboardInterrupt
    yield 1


def test_tasks_run_at_the_call_in_order() -> None:
    first = add.remote(1)
    assert ran == [(1, 0, os.getpid())]
    second = add.remote(first, b=add.remote(10))
    assert [each[:2] for each in ran] == [(1, 0), (10, 0), (1, 10)]
    assert ftray.wait([second, first], num_returns=2, timeout=0) == ([second, first], [])
    assert ftray.get([second, first]) == [11, 1]
    assert ftray.get(ftray.remote(lambda: (1, 2)).options(num_returns=2).remote()) == [1, 2]
    assert asyncio.run(first._wait()) == first.future().result() == 1


def test_the_last_of_a_fixed_number_of_returns_carries_a_late_error() -> None:
    @ftray.remote(num_returns=2)
    def batches(fails: bool) -> Any:
        yield "first"
        yield (batch := [1])
        batch.clear()
        if fails:
            raise OSError("commit failed")

    assert ftray.get(batches.remote(False)) == ["first", [1]]
    first, last = batches.remote(True)
    assert ftray.get(first) == "first"
    with pytest.raises(OSError, match="commit failed"):
        ftray.get(last)


def test_values_are_copies_and_references_are_counted() -> None:
    values = [1]
    kept = ftray.put(values)
    values.append(2)
    assert ftray.get(kept) == [1]
    array = ftray.get(ftray.put(np.ones(100_000)))
    assert array.sum() == 100_000 and not array.flags.writeable
    nested = ftray.remote(lambda refs: [add.remote(ftray.get(refs[0])[0]), refs[0]]).remote([kept])
    inner, same = ftray.get(nested)
    assert ftray.get(inner) == 1 and ftray.get(same) == [1] and same == kept


def test_errors_are_raised_at_get() -> None:
    failed = fail.remote(KeyError)
    for ref in (failed, add.remote(failed), ftray.remote(lambda: ftray.get(fail.remote(KeyError))).remote()):
        with pytest.raises(KeyError, match="mine") as error:
            ftray.get(ref)
        assert isinstance(error.value, exceptions.TaskError)
    with pytest.raises(exceptions.TaskError, match="SystemExit"):
        ftray.get(fail.remote(SystemExit))
    with pytest.raises(KeyboardInterrupt):  # it is meant for the program
        fail.remote(KeyboardInterrupt)
    with pytest.raises(KeyboardInterrupt):
        ftray.remote(interrupted).remote()

    @ftray.remote(max_retries=2, retry_exceptions=[OSError])
    def third_time() -> int:
        attempt = ftray.get_runtime_context().get_attempt_number()
        if attempt < 2:
            raise OSError
        return attempt

    assert ftray.get(third_time.remote()) == 2


def test_generators_run_as_far_as_they_are_read() -> None:
    refs = count.remote(3)
    assert ran == [0]
    assert ftray.get(next(refs)) == 0 and ran == [0]
    assert ftray.get(next(refs)) == 1 and ran == [0, 1]
    assert ftray.wait([refs], timeout=0)[0] == [refs]
    assert ftray.get(list(refs)) == [2]
    assert ftray.get(count.remote(3).completed()) is None and ran[-3:] == [0, 1, 2]
    assert [ftray.get(ref) for ref in ftray.get(count.options(num_returns="dynamic").remote(2))] == [0, 1]
    closed: list[int] = []
    ran.clear()

    def endless() -> Iterator[int]:
        try:
            while True:
                yield len(closed)
        finally:
            note("closed")

    endless_refs = ftray.remote(endless).remote()
    next(endless_refs)
    del endless_refs
    while ran != ["closed"]:
        ftray.put(None)  # which takes in what was let go


@ftray.remote
class Rows:
    def __init__(self) -> None:
        self.rows = [1, 2, 3]

    def dump(self) -> Iterator[int]:
        yield from self.rows

    def repeat(self) -> Iterator[int]:
        while True:
            yield len(self.rows)

    def clear(self) -> None:
        self.rows.clear()


@pytest.mark.parametrize("durable", [False, True])
def test_an_actors_generator_ends_before_its_next_call(durable: bool) -> None:
    rows = Rows.options(durable=durable).remote()
    refs = rows.dump.remote()
    rows.clear.remote()
    assert ftray.get(list(refs)) == [1, 2, 3]


def test_an_endless_generator_that_is_dropped_or_has_its_own_thread_holds_up_no_call() -> None:
    rows = Rows.remote()
    assert ftray.get(next(rows.repeat.remote())) == 3
    ftray.get(rows.clear.remote())
    threaded = Rows.options(max_concurrency=2).remote()
    refs = threaded.repeat.remote()
    threaded.clear.remote()
    assert ftray.get([next(refs), next(refs)]) == [3, 0]


@pytest.mark.parametrize("end", ["drop", "cancel"])
def test_calls_behind_an_endless_generator_return_and_run_in_order_when_it_ends(end: str) -> None:
    rows = Rows.remote()
    refs = rows.repeat.remote()
    before = rows.dump.remote()
    ftray.cancel(cancelled := rows.clear.remote())
    still = rows.dump.remote()
    cleared = rows.clear.remote()
    after = rows.repeat.remote()
    assert [ftray.get(next(refs)) for _ in range(3)] == [3, 3, 3]
    assert ftray.wait([cleared], timeout=0)[0] == []
    if end == "cancel":
        ftray.cancel(refs)
    else:
        del refs
    assert ftray.get(list(before)) == ftray.get(list(still)) == [1, 2, 3]
    assert [ftray.get(next(after)) for _ in range(3)] == [0, 0, 0]
    with pytest.raises(exceptions.TaskCancelledError):
        ftray.get(cancelled)
    waiting = rows.clear.remote()
    ftray.kill(rows)
    with pytest.raises(exceptions.ActorDiedError):
        ftray.get(waiting)


@ftray.remote
class Gate:
    def close(self) -> Iterator[None]:
        while True:
            yield

    def pass_through(self, value: int) -> int:
        return 1 // value


@ftray.remote
class Sleeper:
    async def sleep(self, duration_s: float) -> None:
        await asyncio.sleep(duration_s)


class Keeper:
    def __init__(self, kept: int = 0) -> None:
        self.kept = kept

    def add(self, value: int) -> int:
        self.kept += value
        return self.kept


class AsyncKeeper(Keeper):
    async def ping(self) -> None:
        pass


@pytest.fixture
def short_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backlog, "CALLER_WAIT_S", 0.02)


@pytest.mark.usefixtures("short_waits")
def test_a_task_waits_in_the_drivers_thread_for_a_slow_coroutine() -> None:
    slow = Sleeper.remote().sleep.remote(10 * backlog.CALLER_WAIT_S)
    assert ftray.get(ftray.remote(lambda _: threading.get_ident()).remote(slow)) == threading.get_ident()


@pytest.mark.usefixtures("short_waits")
@pytest.mark.parametrize(("kind", "threads"), [(Keeper, 1), (Keeper, 2), (AsyncKeeper, 2)])
def test_calls_whose_arguments_wait_behind_an_endless_generator_run_later(kind: type, threads: int) -> None:
    gate = Gate.remote()
    endless = gate.close.remote()
    one, failed = gate.pass_through.remote(1), gate.pass_through.remote(0)
    keeper = ftray.remote(kind).options(max_concurrency=threads)
    chained = add.remote(add.remote(one, 1), 1)
    items = count.remote(one)
    method = keeper.remote(10).add.remote(one)
    constructed = keeper.options(max_restarts=1).remote(one)
    ftray.kill(constructed, no_restart=False)
    in_order = [constructed.add.remote(10), constructed.add.remote(100)]
    failures = [add.remote(failed), keeper.remote().add.remote(failed), keeper.remote(failed).add.remote(0)]
    ftray.cancel(cancelled := add.remote(one, 99))
    killed = keeper.remote(one)
    unanswered = killed.add.remote(0)
    ftray.kill(killed)

    del endless
    assert ftray.get([chained, method, *in_order, items.completed()]) == [3, 11, 11, 111, None]
    assert ftray.get(list(items)) == [0]
    for ref in failures:
        with pytest.raises((ZeroDivisionError, exceptions.ActorDiedError), match="division"):
            ftray.get(ref)
    with pytest.raises(exceptions.TaskCancelledError):
        ftray.get(cancelled)
    with pytest.raises(exceptions.ActorDiedError):
        ftray.get(unanswered)
    assert (1, 99, os.getpid()) not in ran


@ftray.remote
class Counter:
    def __init__(self, start: int = 0) -> None:
        if start < 0:
            raise ValueError("start")
        self.value = start

    def add(self, more: int = 1) -> int:
        self.value += more
        return self.value

    def names(self) -> Any:
        context = ftray.get_runtime_context()
        return context.get_actor_name(), context.get_task_name(), context.get_assigned_resources()

    def upto(self) -> Iterator[int]:
        yield from range(self.value)

    def leave(self) -> None:
        ftray.actor.exit_actor()

    def crash(self) -> None:
        sys.exit(3)


@pytest.mark.parametrize("detail", [False, True])
def test_the_state_api_lists_the_node_and_its_actors(detail: bool) -> None:
    counter = Counter.options(name="listed").remote()
    (node,) = state.list_nodes(detail=detail)
    (actor,) = state.list_actors(filters=[("name", "=", "listed"), ("state", "=", "ALIVE")], detail=detail)
    assert actor.node_id == node.node_id == ftray.get_runtime_context().get_node_id()
    ftray.kill(counter)
    assert state.get_actor(actor.actor_id).state == "DEAD"


def test_actors_have_state_names_and_ends() -> None:
    counter = Counter.options(name="counter", num_cpus=1, max_restarts=1).remote(add.remote(4))
    assert ftray.get([counter.add.remote(), counter.add.remote(2)]) == [5, 7]
    assert ftray.get(counter.names.remote()) == ("counter", "Counter.names", {"CPU": 1})
    assert ftray.get(ftray.get_actor("counter").add.remote()) == 8
    assert ftray.util.list_named_actors() == ["counter"]
    assert ftray.get(list(counter.upto.remote())) == list(range(8))
    assert ftray.get(ftray.remote(lambda actor: ftray.get(actor.add.remote())).remote(counter)) == 9
    with pytest.raises(ValueError, match="counter"):
        Counter.options(name="counter").remote()
    assert ftray.available_resources()["CPU"] == 3
    with pytest.raises(exceptions.ActorUnavailableError):
        ftray.get(counter.crash.remote())
    assert ftray.get(counter.add.remote()) == 5, "constructed anew"
    ftray.kill(counter)
    with pytest.raises(exceptions.ActorDiedError, match=r"ftray\.kill"):
        ftray.get(counter.add.remote())
    with pytest.raises(exceptions.ActorDiedError, match="exit_actor"):
        ftray.get(Counter.remote().leave.remote())
    with pytest.raises(exceptions.ActorDiedError, match="ValueError: start"):
        ftray.get(Counter.remote(-1).add.remote())
    assert ftray.available_resources()["CPU"] == 4


class Box:
    def __init__(self) -> None:
        self.values: list[int] = []

    async def pause(self) -> None:
        raise NotImplementedError

    async def put(self, value: int) -> None:
        self.values.append(value)

    async def take(self) -> int:
        while not self.values:
            await self.pause()
        return self.values.pop()

    async def each(self, n: int) -> AsyncIterator[int]:
        for index in range(n):
            await self.pause()
            yield index


@ftray.remote
class AsyncioBox(Box):
    async def pause(self) -> None:
        await asyncio.sleep(0.001)


@ftray.remote(event_loop="trio")
class TrioBox(Box):
    async def pause(self) -> None:
        await trio.sleep(0.001)


@pytest.mark.parametrize("cls", [AsyncioBox, TrioBox])
def test_coroutines_go_on_when_they_wait(cls: Any) -> None:
    box = cls.remote()
    taken = box.take.remote()
    assert ftray.wait([taken], timeout=0)[0] == []
    box.put.remote(7)
    assert ftray.get(taken, timeout=10) == 7
    assert ftray.get(list(box.each.remote(3))) == [0, 1, 2]
    never = box.take.remote()
    ftray.cancel(never)
    with pytest.raises(exceptions.TaskCancelledError):
        ftray.get(never, timeout=10)
    never = box.take.remote()
    ftray.cancel_all()
    with pytest.raises(exceptions.TaskCancelledError):
        ftray.get(never, timeout=10)
    never = box.take.remote()
    ftray.kill(box)
    with pytest.raises(exceptions.ActorDiedError):
        ftray.get(never, timeout=10)


def test_what_is_built_on_the_interface() -> None:
    queue = ftray.util.queue.Queue(maxsize=2)
    queue.put(1)
    queue.put(2)
    assert (queue.get(), queue.get(), queue.empty()) == (1, 2, True)
    queue.put(3)
    with pytest.raises(KeyError), queue.take():
        raise KeyError
    with queue.take() as item:
        assert item == 3
    assert queue.join()
    queue.shutdown()
    pool = ftray.util.ActorPool([Counter.remote()])
    assert list(pool.map(lambda actor, value: actor.add.remote(value), [1, 2, 3])) == [1, 3, 6]
    assert [node["Resources"]["CPU"] for node in ftray.nodes()] == [ftray.cluster_resources()["CPU"]] == [4]
    variables = ftray.remote(lambda: (os.environ.get("OF_JOB"), os.environ.get("OF_TASK")))
    assert ftray.get(variables.options(runtime_env={"env_vars": {"OF_TASK": "2"}}).remote()) == ("1", "2")
    assert "OF_JOB" not in os.environ and "OF_TASK" not in os.environ


DEBUGGED = """
import ftray

ftray.init(local_mode=True)

@ftray.remote
def task(secret):
    breakpoint()
    return secret

print("result", ftray.get(task.remote(41)))
"""


@pytest.mark.parametrize(("commands", "said", "code"), [("p secret + 1\nc\n", "result 41", 0), ("q\n", "(Pdb)", 1)])
def test_a_debugger_works_in_tasks(commands: str, said: str, code: int) -> None:
    done = subprocess.run([sys.executable, "-c", DEBUGGED], input=commands, capture_output=True, text=True, timeout=50)
    assert done.returncode == code and said in done.stdout + done.stderr, done
    assert ("42" in done.stdout) is (code == 0) and "task failed" not in done.stderr


def test_copies_and_timeouts_are_accepted() -> None:
    assert ftray.get(add.options(copies=3, timeout_s=1e-9).remote(ftray.put(1, copies=3), 2)) == 3


def test_a_durable_actor_creates_an_actor() -> None:
    @ftray.remote
    class Child:
        def ping(self) -> str:
            return "pong"

    @ftray.remote(durable=True)
    class Parent:
        def create(self) -> None:
            self.child = Child.remote()

        def ask(self) -> str:
            return ftray.get(self.child.ping.remote())

    parent = Parent.remote()
    ftray.get(parent.create.remote())
    ftray.kill(parent, no_restart=False)
    assert ftray.get(parent.ask.remote()) == "pong"


@pytest.mark.parametrize("kind", ["task", "asyncio", "trio"])
def test_retries_are_delayed_and_errors_can_be_returned(kind: str) -> None:
    @ftray.remote(max_task_retries=2)
    class Failing:
        async def fail(self, kind: type[BaseException]) -> None:
            raise kind("mine")

    actor = None if kind == "task" else Failing.options(event_loop=kind).remote()
    failing = fail.options(max_retries=2) if actor is None else actor.fail
    started_s = time.monotonic()
    refs = [failing.options(retry_exceptions=True, retry_delay_s=0.02).remote(KeyError), add.remote(1)]
    error, value = ftray.get(refs, return_exceptions=True)
    assert isinstance(error, KeyError) and value == 1
    assert time.monotonic() - started_s >= 0.06, "a lower bound holds on any machine"


def test_an_error_that_a_cluster_never_retries_is_not_retried(tmp_path: Any) -> None:
    @ftray.remote(max_retries=2, retry_exceptions=True)
    def stray() -> None:
        with open(tmp_path / "attempts", "a") as file:
            file.write("x")
        raise ftray.exceptions.RepeatedCallError("it has left out a call")

    with pytest.raises(ftray.exceptions.RepeatedCallError):
        ftray.get(stray.remote())
    assert (tmp_path / "attempts").read_text() == "x"


def test_tasks_share_a_cached_value_as_in_one_worker() -> None:
    table = ftray.put({"a": 1}, cached=True)
    assert ftray.get(ftray.remote(lambda table: id(table)).remote(table)) == id(ftray.get(table))
    assert ftray.get(table) is ftray.get(table)


def test_a_change_replaces_only_the_changed_variable() -> None:
    calls: list[int] = []
    task = ftray.remote(lambda: calls.append(rate) or calls)
    seen = []
    for rate in (1, 2, 3):  # noqa: B007
        seen = ftray.get(task.remote())
    assert (seen, calls) == ([1, 2, 3], [])
