"""What a node that is to end has to hand on, in which order, and when it may go.

Role: pure. `raylet/draining.py` tells what is here (`Here`) again and again, and carries out the effects.

| what is here | what becomes of it |
| --- | --- |
| a task that runs | its owner sends nothing more behind it; at `tasks_ms` it is ended, and runs again elsewhere |
| an actor | finishes the calls that have begun, and begins again elsewhere; one that can't lives until `tasks_ms` |
| bundles of a placement group | are given back when nothing runs in them |
| a primary copy whose owner lives on | goes to another node: one that has a copy, else the one that was given least |
| what owners here have that others hold | they hand it over when they run nothing any more |
| a program that is connected here | is waited for until `tasks_ms`, if at all |

Rules
- Each thing is asked once, and once more with force when its time is up.
- The node goes when nothing is left. What is left after `limit_ms`, or when for `STUCK_MS` after `tasks_ms` nothing has
  got on, is given up, and named. Owners get `OWNERS_STUCK_MS`: no retry brings back what is lost with them.
- Owners wait for the tasks that they have submitted for half of that time. The rest is for the transfer.
- A node that does not answer for what it was given is asked again, or another one in its place.

Rejected: steps one after the other (the last task would hold up the first object); the heads as those who conduct it (a
change of leader in the middle, and all that only the node knows told to them).
"""

from __future__ import annotations

from collections.abc import Collection, Hashable, Mapping
from math import inf
from typing import NamedTuple, TypeAlias

import msgspec

STUCK_MS = 10_000.0
OWNERS_STUCK_MS = 60_000.0
PROGRAMS = "programs"
STORE_FULL = 0.8
"""The share of an object store above which a node is given something last."""


class Bundles(NamedTuple):
    """What is held for one attempt of a placement group."""

    group_id: bytes
    attempt: int


class Primary(NamedTuple):
    """The copy of an object that must not be lost."""

    size: int
    copies: Collection[bytes] = ()
    """Nodes that have fetched it."""


class Here(NamedTuple):
    """What there is on the node."""

    tasks: Collection[int] = ()
    """Leases under which tasks run."""
    actors: Mapping[Hashable, bool] = {}
    """By token, whether it may begin again elsewhere."""
    bundles: Mapping[Bundles, bool] = {}
    """And whether anything runs in them."""
    objects: Mapping[bytes, Primary] = {}
    owners: Collection[bytes] = ()
    """Workers that run nothing and own what others hold, those that are exiting, and successors that are starting."""
    drivers: int = 0
    homeless: Collection[Hashable] = ()
    """Actors that may begin again, and that no other node could host: one may join."""

    def left(self) -> dict[str, int]:
        """How much of each kind, for people."""
        counts = {
            "tasks": len(self.tasks), "actors": len(self.actors), "placement groups": len(self.bundles),
            "objects": len(self.objects), "owners": len(self.owners), PROGRAMS: self.drivers,
        }  # fmt: skip
        return {what: count for what, count in counts.items() if count}


class AskBack(msgspec.Struct, frozen=True):
    """Effect: the owner of this lease is to give it back after the task that runs."""

    lease_id: int


class EndTask(msgspec.Struct, frozen=True):
    """Effect: what runs under this lease is ended, and runs again elsewhere."""

    lease_id: int


class MoveActor(msgspec.Struct, frozen=True):
    """Effect: the actor ends, and begins again elsewhere. With `now` it does not finish what it does."""

    token: Hashable
    now: bool


class EndActor(msgspec.Struct, frozen=True):
    """Effect: the actor ends for good."""

    token: Hashable


class GiveBack(msgspec.Struct, frozen=True):
    """Effect: the bundles are given back."""

    bundles: Bundles


class Send(msgspec.Struct, frozen=True):
    """Effect: another node is to have these primary copies."""

    node_id: bytes
    object_ids: tuple[bytes, ...]


class HandOver(msgspec.Struct, frozen=True):
    """Effect: a worker hands what it owns to another process, and ends. With `now` it stops waiting for its tasks."""

    worker_id: bytes
    now: bool = False


class Finish(msgspec.Struct, frozen=True):
    """Effect, the last one: the node may go. What is `lost` had no time, by kind."""

    lost: dict[str, int]


Effect: TypeAlias = AskBack | EndTask | MoveActor | EndActor | GiveBack | Send | HandOver | Finish


class Drain:
    """See the module. `tasks_ms`: until when what runs may finish; `limit_ms`: when the node goes in any case."""

    __slots__ = ("_asked", "_given", "_moved_ms", "_seen", "_sent", "finished", "limit_ms", "tasks_ms")

    def __init__(self, now_ms: float, tasks_ms: float, limit_ms: float = inf) -> None:
        self.tasks_ms = tasks_ms
        self.limit_ms = limit_ms
        self.finished = False
        self._asked: set[Hashable] = set()
        """Effects that were given."""
        self._sent: dict[bytes, bytes] = {}
        """Objects that are on their way -> where to."""
        self._given: dict[bytes, int] = {}
        """Bytes by node."""
        self._moved_ms = now_ms
        """When something has got on last."""
        self._seen: Here | None = None

    def plan(self, here: Here, nodes: Mapping[bytes, float], now_ms: float) -> list[Effect]:
        """What is to be done now. `nodes` are the others that can be reached and stay, with the used share of their
        object stores. Call it when something has changed, and often enough for the times."""
        if self.finished:
            return []
        if here != self._seen:
            self._seen, self._moved_ms = here, now_ms
        late = now_ms >= self.tasks_ms
        lost = here.left()
        if not lost or (late and lost.keys() == {PROGRAMS}) or now_ms >= self.limit_ms or self._is_stuck(here, now_ms):
            self.finished = True
            return [Finish(lost)]
        effects: list[Effect] = [EndTask(each) if late else AskBack(each) for each in here.tasks]
        for token, movable in here.actors.items():
            if movable and (late or token not in here.homeless):
                effects.append(MoveActor(token, late))
            elif late:
                effects.append(EndActor(token))
        effects += [GiveBack(bundles) for bundles, busy in here.bundles.items() if not busy]
        owners_late = now_ms >= self.tasks_ms + min(self.limit_ms - self.tasks_ms, OWNERS_STUCK_MS) / 2
        effects += [HandOver(worker_id, owners_late) for worker_id in here.owners]
        effects = [each for each in effects if each not in self._asked]
        self._asked.update(effects)
        return effects + self._send(here.objects, nodes)

    def _is_stuck(self, here: Here, now_ms: float) -> bool:
        return now_ms - max(self._moved_ms, self.tasks_ms) >= (OWNERS_STUCK_MS if here.owners else STUCK_MS)

    def _send(self, objects: Mapping[bytes, Primary], nodes: Mapping[bytes, float]) -> list[Effect]:
        self._sent = {x: node_id for x, node_id in self._sent.items() if x in objects and node_id in nodes}
        if len(self._sent) == len(objects) or not nodes:
            return []
        by_node: dict[bytes, list[bytes]] = {}
        for object_id, primary in objects.items():
            if object_id in self._sent:
                continue
            able = [node_id for node_id in primary.copies if node_id in nodes] or nodes
            node_id = min(able, key=lambda each: (nodes[each] > STORE_FULL, self._given.get(each, 0), each))
            self._given[node_id] = self._given.get(node_id, 0) + primary.size
            self._sent[object_id] = node_id
            by_node.setdefault(node_id, []).append(object_id)
        return [Send(node_id, tuple(ids)) for node_id, ids in by_node.items()]

    def not_taken(self, object_id: bytes) -> None:
        """The node that was to have an object has not got it."""
        self._sent.pop(object_id, None)

    def unanswered(self, node_id: bytes) -> None:
        """The connection to a node broke: what it was asked, it may not have heard."""
        self._sent = {x: at for x, at in self._sent.items() if at != node_id}
