"""The base of the reader and the writer of a durable actor's state: links to state replicas, effects, and phases.

Role: pure. An event is a call of a method, whose last argument is the time. It queues effects, which `shell.py` runs in
order. No event follows `Ended`, and none comes from a link after `Close`.
"""

from __future__ import annotations

import enum
from abc import ABC, abstractmethod
from collections.abc import Mapping
from typing import NamedTuple

from msgspec import Struct

from ftray.base.wire.messages import Message
from ftray.base.wire.state_replica_messages import ReplicaHello, ReplicaRefusal
from ftray.features.durable.replication.choice import Failure
from ftray.features.durable.replication.parts import Part
from ftray.gcs.state.replica_records import ReplicaSet

WARNING_MS = 5_000.0
"""How long a reader or writer lacks a replica before it logs that."""


class ReplicaLink(Struct, eq=False):
    """One connection to a state replica. The fields after `closed` are a writer's."""

    address: str
    hello: ReplicaHello | None = None
    closed: bool = False
    serial: int = 0
    """The link's number among those that were sent the state. 0 until the state is sent."""
    acked: int = 0
    copy_id: bytes = b""


class Outcome(NamedTuple):
    """How a reader or writer has ended. If a reader has neither parts nor an error, nothing was ever committed."""

    parts: list[Part]
    had_disk: bool = False
    error: str = ""
    fenced: bool = False
    """Whether the error is that the actor has a later writer, or has ended."""


class Dial(Struct):
    """Effect: connect. Report with `on_message`, `on_ack` and `on_failed`."""

    link: ReplicaLink


class Send(Struct):
    link: ReplicaLink
    message: Message


class SendParts(Struct):
    """Effect: send one commit on each link, after the earlier ones."""

    links: list[ReplicaLink]
    parts: list[Part]
    number: int


class Close(Struct):
    link: ReplicaLink


class SetTimer(Struct):
    """Effect: call `on_timer` after the delay, instead of at any time that was set before."""

    delay_ms: float


class ReadRecord(Struct):
    """A reader's effect: read the newest record of the replicas. Report with `on_record` or `on_unreadable`."""


class ReadNode(Struct):
    """A reader's effect: read whether the node is alive. Report with `on_node`."""

    node_id: bytes


class WriteRecord(Struct):
    """A writer's effect: store the record. Report with `on_recorded`."""

    replicas: ReplicaSet


class ReadActor(Struct):
    """A writer's effect: read the actor's record. Report with `on_actor`."""


class Replan(Struct):
    """A writer's effect: call `plan` now. It spares the events of a commit from reading the clock."""


class CommitDone(Struct):
    """A writer's effect: the oldest unfinished commit is done. These come last, so their callbacks may commit."""


class Warn(Struct):
    text: str


class Ended(Struct):
    """The last effect: close all links."""

    outcome: Outcome


type Effect = (
    Dial
    | Send
    | SendParts
    | Close
    | SetTimer
    | ReadRecord
    | ReadNode
    | WriteRecord
    | ReadActor
    | Replan
    | CommitDone
    | Warn
    | Ended
)


class StateClient[P: enum.Enum](ABC):
    """The base of the reader and the writer. `local` is the address of this node's raylet. The first phase of
    `transitions` is the start, the last the end."""

    def __init__(self, transitions: Mapping[P, Mapping[P, str]], actor_id: bytes, local: str, rank: bytes) -> None:
        self.phase = next(iter(transitions))
        self.effects: list[Effect] = []
        self.heads: tuple[str, ...] = ()
        """The addresses of the heads' nodes. The shell updates them before each event that has a time."""
        self._transitions = transitions
        self._actor_id = actor_id
        self._local = local
        self._rank = rank

    @abstractmethod
    def start(self, now_ms: float) -> None: ...
    @abstractmethod
    def on_timer(self, now_ms: float) -> None: ...
    @abstractmethod
    def on_ack(self, link: ReplicaLink, number: int) -> None: ...
    @abstractmethod
    def on_failed(self, link: ReplicaLink, failure: Failure, reason: str, now_ms: float) -> None: ...
    @abstractmethod
    def _on_reply(self, link: ReplicaLink, message: Message, payload: bytes | bytearray, now_ms: float) -> None: ...

    def on_message(self, link: ReplicaLink, message: Message, payload: bytes | bytearray, now_ms: float) -> None:
        """Takes any message of a replica but `StateAck`."""
        if type(message) is not ReplicaRefusal:
            self._on_reply(link, message, payload, now_ms)
        elif message.fenced:
            self._end(Outcome([], error=message.reason, fenced=True))
        else:
            self.on_failed(link, Failure.FULL if message.is_full else Failure.REFUSED, message.reason, now_ms)

    def _enter(self, phase: P) -> None:
        assert phase in self._transitions[self.phase], f"{type(self).__name__} cannot go from {self.phase} to {phase}"
        self.phase = phase

    def _end(self, outcome: Outcome) -> None:
        self._enter([*self._transitions][-1])
        self.effects.append(Ended(outcome))

    def _dial(self, address: str) -> ReplicaLink:
        self.effects.append(Dial(link := ReplicaLink(address)))
        return link

    def _close(self, link: ReplicaLink) -> None:
        if not link.closed:
            link.closed = True
            self.effects.append(Close(link))
