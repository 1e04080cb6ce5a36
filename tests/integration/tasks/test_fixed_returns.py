"""Generators with a fixed number of returns: what has been yielded stays, whatever becomes of the rest."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest
import trio
from support.processes import wait_for_file

import ftray
from ftray import exceptions

pytestmark = pytest.mark.usefixtures("session")
LARGE = 300_000
GET_S = 20.0


def outcomes(refs: Any) -> list[Any]:
    """The value of each, or the name of its error."""
    found: list[Any] = []
    for ref in refs:
        try:
            found.append(ftray.get(ref, timeout=GET_S))
        except Exception as error:
            cause = getattr(error, "cause", None)
            found.append(type(cause if isinstance(cause, Exception) else error).__name__)
    return found


def parts(count: int, how: str = "") -> Iterator[Any]:
    """Small and large values by turns, then `how` it ends."""
    for index in range(count):
        yield bytes([index]) * LARGE if index % 2 else [ftray.put(index)]
    if how == "raise":
        raise KeyError("mine")
    if how == "die":
        os._exit(3)


def shape(values: list[Any]) -> list[Any]:
    return [ftray.get(v[0]) if isinstance(v, list) else len(v) if isinstance(v, bytes) else v for v in values]


class Sync:
    def parts(self, count: int, how: str = "") -> Iterator[Any]:
        yield from parts(count, how)


class Asyncio:
    async def parts(self, count: int, how: str = "") -> AsyncIterator[Any]:
        for value in parts(count, how):
            yield value
            await asyncio.sleep(0)


class Trio:
    async def parts(self, count: int, how: str = "") -> AsyncIterator[Any]:
        for value in parts(count, how):
            yield value
            await trio.lowlevel.checkpoint()


class Mixed:
    def parts(self, count: int, how: str = "") -> Iterator[Any]:
        yield from parts(count, how)

    async def other(self) -> None:
        pass


ACTORS: dict[str, tuple[type, dict[str, Any]]] = {
    "serial": (Sync, {"max_concurrency": 1}),
    "threads": (Sync, {"max_concurrency": 2}),
    "asyncio": (Asyncio, {"max_concurrency": 10}),
    "trio": (Trio, {"event_loop": "trio"}),
    "plain method of an async actor": (Mixed, {"max_concurrency": 10}),
}


@pytest.mark.parametrize("where", ["task", *ACTORS])
def test_what_was_yielded_stays(where: str) -> None:
    if where == "task":
        submit = ftray.remote(max_retries=0, num_returns=4)(parts).remote
    else:
        cls, options = ACTORS[where]
        actor = ftray.remote(**options)(cls).remote()
        submit = actor.parts.options(num_returns=4).remote
    assert shape(outcomes(submit(4))) == [0, LARGE, 2, LARGE]
    assert shape(outcomes(submit(2, "raise"))) == [0, LARGE, "KeyError", "KeyError"]
    assert shape(outcomes(submit(3))) == [0, LARGE, 2, "ValueError"]
    assert shape(outcomes(submit(5))) == [0, LARGE, 2, "ValueError"]
    assert shape(outcomes(submit(4, "raise"))) == [0, LARGE, 2, "KeyError"]


@pytest.mark.parametrize("size", [1, LARGE])
def test_the_last_value_is_what_it_was_at_its_yield(size: int) -> None:
    @ftray.remote(num_returns=2)
    def batches() -> Iterator[bytearray]:
        batch = bytearray()
        for _ in range(2):
            batch += bytes(size)
            yield batch
            batch.clear()

    assert ftray.get(batches.remote(), timeout=GET_S) == [bytes(size)] * 2


def test_a_single_value_is_what_it_was_at_its_yield() -> None:
    @ftray.remote(num_returns=1)
    def one_batch(actor: Any) -> Iterator[Any]:
        batch = [ftray.put("value"), actor]
        yield batch
        batch.clear()

    ref, actor = ftray.get(one_batch.remote(ftray.remote(Mixed).remote()), timeout=GET_S)
    assert ftray.get([ref, actor.other.remote()], timeout=GET_S) == ["value", None]


@pytest.mark.parametrize("count", [2, 3])
def test_the_last_return_of_a_durable_actor_carries_a_late_error(count: int) -> None:
    submit = ftray.remote(durable=True)(Sync).remote().parts.options(num_returns=count).remote
    assert shape(outcomes(submit(count, "raise"))) == [*[0, LARGE][: count - 1], "KeyError"]
    assert shape(outcomes(submit(count + 1))) == [*[0, LARGE][: count - 1], "ValueError"]


def test_a_late_error_is_retried() -> None:
    @ftray.remote(num_returns=2, retry_exceptions=True, max_retries=1)
    def commits() -> Iterator[Any]:
        attempt = ftray.get_runtime_context().get_attempt_number()
        yield "first"
        yield attempt, bytes(LARGE)
        if not attempt:
            raise OSError("commit failed")

    assert ftray.get(commits.remote(), timeout=GET_S) == ["first", (1, bytes(LARGE))]


def test_the_error_of_a_wrong_number_says_so() -> None:
    *_, last = ftray.remote(num_returns=3)(parts).remote(1)
    with pytest.raises(ValueError, match="num_returns is 3, but the task yielded 1 value$"):
        ftray.get(last)


@pytest.mark.parametrize("retries", [0, 1])
def test_after_a_crash(retries: int, tmp_path: Path) -> None:
    """An attempt that repeats the task goes on where values are missing."""

    @ftray.remote(num_returns=4, max_retries=retries, accept_differences=True)
    def crashes() -> Iterator[Any]:
        attempt = ftray.get_runtime_context().get_attempt_number()
        yield "small", attempt
        yield attempt, bytes(LARGE)
        if not attempt:
            wait_for_file(tmp_path / "go")
            os._exit(3)
        yield "third", attempt
        yield attempt, bytes(LARGE)

    refs = crashes.remote()
    first, second = ftray.get(refs[:2], timeout=GET_S)  # while the task runs on
    assert first == ("small", 0) and second[0] == 0
    (tmp_path / "go").touch()
    if retries:
        third, fourth = ftray.get(refs[2:], timeout=GET_S)
        assert third == ("third", 1) and fourth[0] == 1
    else:
        assert outcomes(refs[2:]) == ["WorkerCrashedError"] * 2
    assert ftray.get(refs[:2]) == [first, second]


@pytest.mark.parametrize("force", [False, True])
@pytest.mark.parametrize("chosen", [0, 2])
def test_after_a_cancellation(force: bool, chosen: int, tmp_path: Path) -> None:
    """Any of the references stands for the task, also one whose value is there."""

    @ftray.remote(num_returns=3)
    def waits() -> Iterator[Any]:
        yield "first"
        yield bytes(LARGE)
        wait_for_file(tmp_path / "never", 60.0)

    refs = waits.remote()
    first, second = ftray.get(refs[:2], timeout=GET_S)
    ftray.cancel(refs[chosen], force=force)
    with pytest.raises(exceptions.TaskCancelledError):
        ftray.get(refs[2], timeout=GET_S)
    assert ftray.get(refs[:2]) == [first, second] == ["first", bytes(LARGE)]


def test_values_do_not_pile_up_in_the_worker() -> None:
    def private_kb() -> int:
        return int(Path("/proc/self/status").read_text().partition("RssAnon:")[2].split()[0])

    @ftray.remote(num_returns=20)
    def many() -> Iterator[Any]:
        before_kb = private_kb()
        for index in range(19):
            yield bytes([index]) * (4 << 20)
        yield private_kb() - before_kb

    *_, growth_kb = many.remote()
    assert ftray.get(growth_kb, timeout=GET_S) < 20_000


def test_many_small_values_and_slow_owners(tmp_path: Path) -> None:
    """What the owner does not take at once goes through the store; dropped returns leave nothing behind."""

    @ftray.remote(num_returns=300)
    def many() -> Iterator[Any]:
        for index in range(300):
            yield index, bytes(90_000)

    refs = many.remote()
    kept = refs[::50]
    del refs
    assert [index for index, _ in ftray.get(kept, timeout=GET_S)] == list(range(0, 300, 50))


def test_the_code_after_the_last_value_runs(tmp_path: Path) -> None:
    @ftray.remote(num_returns=2)
    def two() -> Iterator[int]:
        yield 1
        yield 2
        (tmp_path / "end").touch()

    assert ftray.get(two.remote()) == [1, 2]
    assert (tmp_path / "end").exists()
