"""A pull manager with its object store and stand-ins for its peers, as a fixture."""

from __future__ import annotations

import functools
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from ftray.base.config import Config
from ftray.base.wire.messages import PinObjects, RegisterClient
from ftray.base.wire.reactor import Reactor
from ftray.base.wire.store_messages import RemoteLocation
from ftray.raylet.base.clients import Client
from ftray.raylet.base.node_info import NodeStatus
from ftray.raylet.base.services import Services
from ftray.raylet.base.traces import Traces
from ftray.raylet.objects.partial_object import Fetch
from ftray.raylet.objects.pull_manager import PullManager
from ftray.raylet.objects.store_service import StoreService
from ftray.store.arena import Arena

OBJECT = b"o" * 20
SIZE = 4096
HERE = b"h" * 16
THERE = b"t" * 16
THIRD = b"3" * 16


class FakeTransfers:
    """Records calls; the test reports the events."""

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
        store = StoreService(self.reactor, self.services, self.arena, HERE, spill, print, print, print)
        self.store = store
        self.transfers = FakeTransfers()
        others = {x: SimpleNamespace(node_id=x, address=f"tcp:{x[:1].decode()}:1", link=None) for x in (THERE, THIRD)}
        self.searches: list[Any] = []
        self.peers = SimpleNamespace(alive=others, dead={}, reachable=others.get)
        copies = SimpleNamespace(find=lambda ids, done: self.searches.append(lambda found: done(found, ())))
        self.pulls = PullManager(
            self.reactor, HERE, NodeStatus(), Traces(HERE), self.peers, store, copies, self.transfers, print, print
        )

    async def turn(self) -> None:
        """Waits until the timers that are due have run."""
        ran = trio.Event()
        self.reactor.call_later(0, ran.set)
        await ran.wait()

    def client(self, name: bytes) -> tuple[Client, list[Any]]:
        replies: list[Any] = []
        return Client(SimpleNamespace(send=replies.append), RegisterClient(name, 1, "unix:/x", False)), replies  # type: ignore[arg-type]

    async def want(self, client: Client) -> None:
        place = RemoteLocation(THERE, SIZE, b"owner", THERE)
        self.pulls.pin(client, PinObjects(1, (OBJECT,), {0: place}))
        await self.turn()

    def report(self, *events: Any) -> None:
        for event in events:
            with self.services.locked():
                self.pulls.on_transfer_event(event)


@pytest.fixture(name="node")
def node_fixture(tmp_path: Path) -> Iterator[Node]:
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
