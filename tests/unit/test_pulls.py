"""What a node makes of the news that its transfers bring; the bytes themselves are in `test_transfers.py`."""

from __future__ import annotations

import functools
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from ftray.config import Config
from ftray.raylet.base.clients import Client
from ftray.raylet.base.node_info import NodeStatus
from ftray.raylet.base.services import Services
from ftray.raylet.base.traces import Traces
from ftray.raylet.objects.copy_search import Copy
from ftray.raylet.objects.partial_object import Fetch
from ftray.raylet.objects.pull_manager import Pulls
from ftray.raylet.objects.store_service import StoreService
from ftray.raylet.objects.transfers import Asked, Elsewhere, Fetched, Incoming, Sent, Source
from ftray.store.arena import Arena
from ftray.store.broadcast import SPREAD_BYTES
from ftray.wire.messages import CreateObject, ObjectsPinned, PinObjects, RegisterClient, ReleaseObjects, SealObject
from ftray.wire.reactor import Reactor
from ftray.wire.store_messages import Whereabouts

OBJECT = b"o" * 20
SIZE = 4096
HERE, THERE, THIRD = b"h" * 16, b"t" * 16, b"3" * 16


class Moved:
    """Transfers whose news a test writes."""

    def __init__(self) -> None:
        self.fetches: list[Fetch] = []
        self.cancelled: list[int] = []
        self.sent: list[Any] = []
        self.sent_bytes_total = 0

    def fetch(self, fetch: Fetch) -> None:
        self.fetches.append(fetch)

    def cancel(self, number: int) -> None:
        self.cancelled.append(number)

    def forget(self, number: int) -> None:
        pass

    def send(self, number: int, source: Any) -> None:
        self.sent.append(source)


class Node:
    """A store and its pulls."""

    def __init__(self, spill: str) -> None:
        self.reactor = Reactor(Config(), b"token" * 8, b"c" * 16)
        self.arena = Arena.create(16 << 20)
        self.services = Services(self.reactor)
        store = StoreService(self.reactor, self.services, self.arena, HERE, spill)
        self.store, self.moved = store, Moved()
        others = {x: SimpleNamespace(node_id=x, address=f"tcp:{x[:1].decode()}:1", link=None) for x in (THERE, THIRD)}
        self.searches: list[Any] = []
        self.peers = SimpleNamespace(alive=others, dead={}, reachable=others.get)
        copies = SimpleNamespace(find=lambda ids, done: self.searches.append(lambda found: done(found, ())))
        self.pulls = Pulls(self.reactor, HERE, NodeStatus(), Traces(HERE), self.peers, store, copies, self.moved, print)

    async def turn(self) -> None:
        """Waits until the timers that are due have run."""
        ran = trio.Event()
        self.reactor.call_later(0, ran.set)
        await ran.wait()

    def client(self, name: bytes) -> tuple[Client, list[Any]]:
        told: list[Any] = []
        return Client(SimpleNamespace(send=told.append), RegisterClient(name, 1, "unix:/x", False)), told  # type: ignore[arg-type]

    async def want(self, client: Client) -> None:
        place = Whereabouts(THERE, SIZE, b"owner", THERE)
        self.pulls.pin(client, PinObjects(1, (OBJECT,), {0: place}))
        await self.turn()

    def hear(self, *events: Any) -> None:
        for event in events:
            with self.services.locked():
                self.moved.on_event(event)


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Node]:
    made = Node(str(tmp_path))
    yield made
    made.reactor.close()
    made.arena.close()
    assert not made.reactor.handler_errors


def in_node(test: Any) -> Any:
    """Runs an async test as a task of its `node`."""

    @functools.wraps(test)
    def run(node: Node, **arguments: Any) -> None:
        async def main() -> None:
            with trio.fail_after(20):
                async with node.services.running():
                    await test(node, **arguments)

        trio.run(main)

    return run


@in_node
async def test_who_wants_what_was_just_given_up_gets_it(node: Node) -> None:
    first, _ = node.client(b"first")
    second, told = node.client(b"second")
    await node.want(first)
    (begun,) = node.moved.fetches
    node.pulls.client_gone(first)
    assert node.moved.cancelled == [begun.number]
    await node.want(second)  # while the task still ends the fetch
    node.hear(Fetched(begun.number, error="the fetch was cancelled", cancelled=True))
    assert told == [] and len(node.moved.fetches) == 2
    node.hear(Fetched(node.moved.fetches[1].number))
    (answer,) = told
    assert isinstance(answer, ObjectsPinned) and answer.places[0][1] == SIZE and not answer.lost


@in_node
async def test_a_dead_node_is_the_reason_that_is_given(node: Node) -> None:
    client, told = node.client(b"client")
    await node.want(client)
    (begun,) = node.moved.fetches
    del node.peers.alive[THERE]
    node.peers.dead[THERE] = "its node is dead: no power"
    node.hear(Fetched(begun.number, error="its node is dead"))
    (answer,) = told
    assert answer.lost == {0: "its node is dead: no power"}


# --- objects that go to many nodes ------------------------------------------------------------------------------------


def asked(number: int, node_id: bytes, origin: bytes = b"", near: bool = False) -> Asked:
    return Asked(number, OBJECT, node_id, near, origin)


@in_node
async def test_one_machine_is_sent_to_and_the_next_to_the_one_before_it(node: Node) -> None:
    client, _ = node.client(b"client")
    node.store.create(client, CreateObject(1, OBJECT, SPREAD_BYTES, b"owner"))
    node.store.seal(client, SealObject(OBJECT))
    node.hear(asked(1, THERE), asked(2, THIRD), asked(3, THIRD, near=True))
    first, second, third = node.moved.sent
    assert isinstance(first, Source) and first.place == 1
    assert second == Elsewhere(SPREAD_BYTES, THERE, 2)
    assert isinstance(third, Source), "a neighbour copies it from here"
    node.hear(Sent(1), asked(4, THIRD))
    assert isinstance(node.moved.sent[3], Source), "nobody else is served"


@in_node
async def test_what_is_on_its_way_is_sent_on_and_stays_until_that_is_done(node: Node) -> None:
    client, _ = node.client(b"client")
    node.hear(asked(1, THIRD, origin=THERE))
    await node.want(client)
    (begun,) = node.moved.fetches
    node.hear(asked(2, THIRD, origin=THERE), asked(3, THIRD, origin=THERE), Sent(3))
    assert node.moved.sent == [None, Incoming(begun.number), Incoming(begun.number)]
    node.hear(Fetched(begun.number))
    node.pulls.client_gone(client)
    node.store.client_gone(client)
    assert node.pulls._holds == {OBJECT: 1}
    node.hear(Sent(2))
    assert not node.pulls._holds and not node.pulls._arriving


@in_node
async def test_what_has_come_is_kept_when_another_node_has_the_rest(node: Node) -> None:
    client, told = node.client(b"client")
    await node.want(client)
    (begun,) = node.moved.fetches
    lost = Fetched(begun.number, error="the connection was closed", kept=True)
    node.hear(lost)
    node.searches.pop()({OBJECT: Copy(THIRD, None)})
    assert node.moved.fetches[1] == begun._replace(address="tcp:3:1", node_id=THIRD)
    node.hear(lost)
    node.searches.pop()({})
    assert node.moved.cancelled == [begun.number] and not told
    node.hear(Fetched(begun.number, error="the fetch was cancelled", cancelled=True))
    assert node.moved.fetches[2].number != begun.number, "it begins anew"


@in_node
async def test_a_search_for_what_nobody_wants_any_more_ends_in_nothing(node: Node) -> None:
    client, _ = node.client(b"client")
    await node.want(client)
    (begun,) = node.moved.fetches
    node.hear(Fetched(begun.number, error="the connection was closed", kept=True))
    node.pulls.client_gone(client)
    node.hear(Fetched(begun.number, error="the fetch was cancelled", cancelled=True))
    node.searches.pop()({OBJECT: Copy(THIRD, None)})
    assert node.moved.fetches == [begun] and not node.pulls._fetching


async def fetch_all(node, client, sizes):
    """Pins objects of these sizes from another node, and completes each fetch that this starts."""
    places = {position: Whereabouts(THERE, size, b"owner", THERE) for position, size in enumerate(sizes.values())}
    node.pulls.pin(client, PinObjects(1, tuple(sizes), places))
    await node.turn()
    while node.pulls.usage()["fetching"]:
        if node.moved.fetches:
            fetch = node.moved.fetches.pop(0)
            if fetch.path:
                Path(fetch.path).parent.mkdir(exist_ok=True)
                Path(fetch.path).touch()
            node.hear(Fetched(fetch.number))
        else:
            await node.services.wait_until(lambda: node.moved.fetches)


@pytest.mark.parametrize("megabytes", [(6, 6, 6, 6), (40,), (40, 6, 40)])
@in_node
async def test_objects_that_exceed_the_store_are_all_readable(node, megabytes):
    client, told = node.client(b"reader")
    await fetch_all(node, client, {bytes([number]) * 20: size << 20 for number, size in enumerate(megabytes)})
    assert [size >> 20 for _, size in told[-1].places] == list(megabytes)


@in_node
async def test_a_copy_is_not_evicted_for_another_object_of_the_same_request(node):
    first, _ = node.client(b"first")
    await fetch_all(node, first, {OBJECT: 10 << 20})
    node.store.client_gone(first)
    second, told = node.client(b"second")
    await fetch_all(node, second, {OBJECT: 10 << 20, b"p" * 20: 10 << 20})
    assert [size >> 20 for _, size in told[-1].places] == [10, 10]
    node.store.client_gone(second)
    assert not any(row["pins"] for row in node.store.rows())


@in_node
async def test_a_copy_in_a_file_is_not_deleted_while_its_reader_waits_for_free_space(node):
    holder, _ = node.client(b"holder")
    await fetch_all(node, holder, {OBJECT: 10 << 20})
    reader, told = node.client(b"reader")
    place = Whereabouts(THERE, 10 << 20, b"owner", THERE)
    node.pulls.pin(reader, PinObjects(1, (b"p" * 20,), {0: place}))
    while not node.moved.fetches:  # no space is freed, so it is fetched into a file
        await node.services.wait_until(lambda: node.moved.fetches)
    node.store.client_gone(holder)
    node.store.create(holder, CreateObject(2, b"q" * 20, 10 << 20, b"holder"))
    node.store.seal(holder, SealObject(b"q" * 20))
    node.store.release(holder, ReleaseObjects((b"q" * 20,)))  # this one can be spilled, which takes time
    node.hear(Fetched(node.moved.fetches[0].number))
    assert list(told[-1].files) == [0]
