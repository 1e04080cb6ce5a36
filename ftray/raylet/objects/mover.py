"""Gives a node a primary copy of a value that another node has.

    a node ──TakeObjects──► the receiver, which fetches and keeps the values ──ObjectsTaken──► that node

Role: shell, under the reactor's lock. Each purpose of a move has a policy, which chooses the receiver, sends the
request, and acts on its outcome at both ends.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Mapping
from functools import partial
from typing import Protocol

from ftray.base.wire.node_messages import ObjectsTaken, TakeObjects
from ftray.base.wire.reactor import Link
from ftray.raylet.cluster.peers import Peer
from ftray.raylet.objects.pull_manager import PullManager


class Purpose(enum.Enum):
    """The values are the sign of a request's number."""

    RESULT = -1
    """A durable actor's result goes to the node of its owner (`result_moves.py`)."""
    DRAIN = 0
    """A draining node gives up its copy (`drain/object_migration.py`)."""
    COPY = 1
    """An owner keeps several copies (`replicas.py`)."""

    @classmethod
    def of(cls, number: int) -> Purpose:
        return cls((number > 0) - (number < 0))


class MovePolicy(Protocol):
    """In each method, an empty error means success."""

    def admit(self, value_id: bytes, size: int, may_refuse: bool) -> str:
        """On the receiver: returns the reason to refuse a value, if there is one."""

    def on_fetched(self, from_node: bytes, value_id: bytes, error: str) -> None:
        """On the receiver: the transfer of an admitted value has ended."""

    def on_answer(self, node_id: bytes, number: int, value_id: bytes, error: str) -> None:
        """On the node that has asked: the receiver has answered."""


class Mover:
    def __init__(self, pulls: PullManager) -> None:
        self._pulls = pulls
        self.policies: Mapping[Purpose, MovePolicy] = {}

    def on_take(self, link: Link, message: TakeObjects) -> None:
        def answer(value_id: bytes, error: str) -> None:
            taken, failed = ((), {value_id: error}) if error else ((value_id,), {})
            link.send(ObjectsTaken(taken, failed, message.value))

        self._take(link.peer, message, answer)

    def take_here(self, node_id: bytes, message: TakeObjects) -> None:
        """Serves a request of this node itself."""
        policy = self.policies[Purpose.of(message.value)]
        self._take(node_id, message, partial(policy.on_answer, node_id, message.value))

    def _take(self, from_node: bytes, message: TakeObjects, answer: Callable[[bytes, str], None]) -> None:
        def on_fetched(value_id: bytes, error: str) -> None:
            policy.on_fetched(from_node, value_id, error)
            answer(value_id, error)

        policy = self.policies[Purpose.of(message.value)]
        for value_id, place in message.objects.items():
            if refusal := policy.admit(value_id, place.size, message.may_refuse):
                answer(value_id, refusal)
            else:
                self._pulls.take_over({value_id: place}, on_fetched)

    def on_taken(self, peer: Peer, message: ObjectsTaken) -> None:
        policy = self.policies[Purpose.of(message.value)]
        for value_id, error in {**dict.fromkeys(message.object_ids, ""), **message.failed}.items():
            policy.on_answer(peer.node_id, message.value, value_id, error)
