"""Coroutines that wait for values: the event loop serves the others while a large one is read."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import trio
from support.processes import check_drained, wait_for_file, wait_until, worker_entries

import ftray
from ftray.api.context import ask_raylet
from ftray.features.current_core import get_core
from ftray.owner.references.objects import PENDING

MB = 1 << 20
SESSION = {"num_cpus": 2, "object_store_memory": 32 * MB}
pytestmark = pytest.mark.usefixtures("session")


def unpickled(data: bytes, turn: Path) -> int:
    wait_for_file(turn)
    return len(data)


class WaitsForTurn:
    """A value whose unpickling ends when the event loop that waits for it has made a file."""

    def __init__(self, turn: Path) -> None:
        self.turn = turn

    def __reduce__(self) -> Any:
        return unpickled, (bytes(MB), self.turn)


async def value_of(ref: Any) -> Any:
    return await ref


def test_the_loop_goes_on_while_a_large_value_is_read(tmp_path: Path) -> None:
    async def in_asyncio(ref: Any, turn: Path) -> Any:
        waiting = asyncio.ensure_future(ref)
        await asyncio.sleep(0.01)
        turn.touch()
        return await waiting

    async def in_trio(ref: Any, turn: Path) -> Any:
        got = []

        async def wait() -> None:
            got.append(await ref)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(wait)
            await trio.sleep(0.01)
            turn.touch()
        return got[0]

    turns = [tmp_path / "asyncio", tmp_path / "trio"]
    refs = [ftray.put(WaitsForTurn(turn)) for turn in turns]
    assert asyncio.run(in_asyncio(refs[0], turns[0])) == MB
    assert trio.run(in_trio, refs[1], turns[1]) == MB


def test_spilled_values_and_errors_are_awaited() -> None:
    refs = [ftray.put(np.full(6 * MB, i, np.uint8)) for i in range(8)]
    wait_until(lambda: any(row["state"] == "spilled" for row in ask_raylet("memory")["objects"]))

    async def last_items() -> list[int]:
        return [int(array[-1]) for array in await asyncio.gather(*refs)]

    assert asyncio.run(last_items()) == list(range(8))

    class Unreadable:
        def __reduce__(self) -> Any:
            return int, ("no number" + " " * MB,)

    with pytest.raises(ftray.exceptions.SerializationError, match="no number"):
        asyncio.run(value_of(ftray.put(Unreadable())))


def test_an_object_that_is_lost_before_it_is_read_is_waited_for_again() -> None:
    ref = ftray.remote(abs).remote(-7)

    async def awaited() -> int:
        waiting = asyncio.ensure_future(ref)
        await asyncio.sleep(0)
        ftray.wait([ref])  # ready, but the one who waits has not had its turn
        core = get_core()
        entry = core.runtime.entries[ref.binary()]
        known = entry.value
        with core.runtime.lock:
            entry.state = PENDING
            entry.value = None
        for _ in range(5):
            await asyncio.sleep(0)
        assert not waiting.done()
        with core.runtime.lock:
            core.runtime.states.resolve(ref.binary(), entry, known)
        return await waiting

    assert asyncio.run(awaited()) == 7


def test_who_is_cancelled_does_not_wait_for_the_value(tmp_path: Path) -> None:
    turn = tmp_path / "turn"
    ref = ftray.put(WaitsForTurn(turn))

    async def cancelled(ref: Any) -> None:
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(value_of(ref), 0.01)

    asyncio.run(cancelled(ref))
    turn.touch()
    del ref
    check_drained()


def test_async_actors_go_on_while_large_arguments_are_read(tmp_path: Path) -> None:
    @ftray.remote
    class Reader:
        async def read(self, value: Any) -> Any:
            return value

        async def touch(self, path: Path) -> None:
            path.touch()

        async def references(self) -> int:
            return worker_entries()

    reader = Reader.remote()
    turns = [tmp_path / "waited", tmp_path / "cancelled"]
    refs = [ftray.put(WaitsForTurn(turn)) for turn in turns]
    waiting = reader.read.remote(refs[0])
    ftray.get(reader.touch.remote(turns[0]), timeout=20)
    assert ftray.get(waiting, timeout=20) == MB
    # Cancelled while its argument is read: the actor holds nothing for it afterwards.
    waiting = reader.read.remote(refs[1])
    ftray.get(reader.references.remote())
    ftray.cancel(waiting)
    with pytest.raises(ftray.exceptions.TaskCancelledError):
        ftray.get(waiting, timeout=20)
    ftray.get(reader.touch.remote(turns[1]), timeout=20)
    wait_until(lambda: ftray.get(reader.references.remote()) == 0, what="the actor lets go of the argument")
