"""What a raylet needs to know about successors: the processes that take over the objects of owners that have ended.

Role: interface. `features/succession/node/` implements it. All calls happen under the reactor's lock.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Protocol

from ftray.base.wire.messages import Message
from ftray.raylet.base.clients import Client


class Owners(Protocol):
    """The owners that have a successor, or are about to get one."""

    def pending(self) -> set[bytes]:
        """Returns the owners of this node whose successors are not ready yet."""

    def is_pending(self, worker_id: bytes) -> bool: ...

    def serves_unconfirmed(self, worker_id: bytes) -> bool:
        """Tells whether the owner's successor serves on another node, although not all nodes know that yet."""

    def has_moved(self, worker_id: bytes, node_id: bytes) -> bool:
        """Tells whether the owner has a successor elsewhere than on that node."""

    def endpoint_of(self, worker_id: bytes) -> str:
        """Returns the endpoint of the owner's successor, or '' if none is known."""

    def endpoints(self) -> dict[bytes, str]: ...


class Successors(Protocol):
    @property
    def owners(self) -> Owners: ...

    @property
    def undecided(self) -> Collection[object]:
        """The deaths of nodes for which it is not yet known which owners get successors."""

    def when_decided(self, then: Callable[[], object], node_id: bytes = b"") -> None:
        """Calls `then`, perhaps at once, when the successors of all dead nodes' owners are known, also of this one."""

    def lives(self, worker_id: bytes) -> bool:
        """Tells whether a process that has run on this node is alive or has a successor."""

    def announcements(self) -> list[Message]:
        """Returns the messages that tell a newly linked node of the successors on this one."""

    def needed_nodes(self) -> list[bytes]:
        """Returns the nodes to which this one must stay linked."""

    def on_client_gone(self, client: Client) -> tuple[bool, bool]:
        """Returns whether a process that has ended gets a successor, and whether it counts as dead. One that has handed
        over its objects and exited does not, so the actors that it owns live on."""
