"""An object that is sent on while it arrives; what goes over sockets is in `test_transfers.py`."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
import trio
from trio.testing import wait_all_tasks_blocked
from xxhash import xxh3_64_intdigest

from ftray.raylet.objects.chunk_protocol import CHUNK
from ftray.raylet.objects.partial_object import Fetch, PartialObject
from ftray.store.arena import Arena

CHUNKS = [bytes([number]) * 4096 for number in range(1, 21)]
SIZE = sum(map(len, CHUNKS))


class Plain:
    checksum = staticmethod(xxh3_64_intdigest)


class Source(Plain):
    """A connection on which everything is there already, so that nobody ever waits for it."""

    def __init__(self, events: list[str]) -> None:
        self.events = events
        self.chunks = list(CHUNKS)

    async def receive_exactly(self, count: int, following_bytes: int = 0) -> bytes:
        return CHUNK.pack(len(self.chunks[0]), xxh3_64_intdigest(self.chunks[0]))

    async def receive_into(self, view: memoryview, following_bytes: int = 0) -> None:
        view[:] = self.chunks.pop(0)
        self.events.append("in")


class Sink(Plain):
    """A connection that takes all at once."""

    def __init__(self, events: list[str]) -> None:
        self.events = events

    async def send_all(self, data: bytes) -> None:
        pass

    async def copy(self, view: memoryview, fd: int, offset: int) -> None:
        self.events += ["out"] * (view.nbytes // len(CHUNKS[0]))


@pytest.fixture
def arena() -> Iterator[Arena]:
    made = Arena.create(1 << 20)
    yield made
    made.close()


def arriving_at(arena: Arena) -> PartialObject:
    return PartialObject(Fetch(1, "tcp:there:1", b"o" * 20, SIZE, 4096, node_id=b"t" * 16), arena, None)


def test_each_chunk_is_forwarded_promptly(arena: Arena) -> None:
    """However fast they come: else each node of a chain would wait for the whole object."""
    events: list[str] = []
    source: Any = Source(events)
    sink: Any = Sink(events)

    async def main() -> None:
        arriving = arriving_at(arena)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(arriving.feed, sink, 0)
            await wait_all_tasks_blocked()
            await arriving.receive(source)
            arriving.end(whole=True)

    trio.run(main)
    assert events.count("out") == len(CHUNKS)
    behind = [events[:at].count("in") - events[:at].count("out") for at in range(len(events))]
    assert max(behind) <= 2


@pytest.mark.parametrize("start", [0, SIZE])
def test_forwarding_fails_with_the_transfer(arena: Arena, start: int) -> None:
    """Also who has all its bytes: they may be those of a damaged file."""
    events: list[str] = []
    source: Any = Source(events)
    sink: Any = Sink(events)

    async def main() -> None:
        arriving = arriving_at(arena)
        await arriving.receive(source)
        arriving.end(whole=False)
        events.clear()
        assert not arriving.may_serve(0, b"t" * 16, 2)
        with pytest.raises(OSError, match="has failed"):
            await arriving.digest(SIZE)
        with pytest.raises(OSError, match="has failed"):
            await arriving.feed(sink, start)

    trio.run(main)
    assert not events
