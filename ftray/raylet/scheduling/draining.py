"""Plans a node drain: what to migrate, in which order, and when the node may exit.

Role: pure. `raylet/drain/draining.py` repeatedly reports the node's contents (`NodeContents`) and carries out the
effects.

| on the node | action |
| --- | --- |
| a running task | its owner queues nothing behind it; at `tasks_ms` it is killed and retried elsewhere |
| an actor | finishes its started calls and restarts elsewhere; one that cannot restart lives until `tasks_ms` |
| bundles of a placement group | are returned when nothing runs in them |
| a primary copy whose owner survives | moves to a node that has a copy, else to the one that was given least |
| owners of objects that others hold | transfer ownership once they are idle |
| a copy of a durable actor's state | is replaced by one on another node (`durable/node/`) |
| a copy of a submitted job's output | is sent to a head (`raylet/admin/job_logs.py`) |
| the files that a job has written | are sent to another node (`raylet/admin/job_file_handover.py`) |
| a connected driver | is waited for until `tasks_ms`, if at all |

Rules
- Each request is made once, and once more with force at its deadline.
- The node exits when nothing is left. It reports and abandons the remainder at `limit_ms`, or after `STUCK_MS` without
  progress past `tasks_ms`. Owners get `OWNERS_STUCK_MS`, because no retry recovers their objects.
- A node whose disk ends with it gives up jobs' files only at `limit_ms`.
- Owners wait for their submitted tasks for half of that time. The rest is for the transfer.
- If a node does not acknowledge its objects, they are sent again, to it or to another node.

Rejected: sequential phases (the last task would delay the first object); coordination by the heads (the leader may
change midway, and the node would have to send them all its local state).
"""

from __future__ import annotations

from collections.abc import Collection, Hashable, Mapping
from math import inf
from typing import NamedTuple

import msgspec

from ftray.raylet.scheduling.bundles import BundleToken

STUCK_MS = 10_000.0
OWNERS_STUCK_MS = 60_000.0
PROGRAMS = "programs"
STORE_FULL = 0.8
"""A node whose object store is fuller than this receives objects last."""


class Primary(msgspec.Struct, frozen=True):
    size: int
    copies: Collection[bytes] = ()
    """Nodes that have fetched it."""


class NodeContents(NamedTuple):
    tasks: Collection[int] = ()
    """Leases under which tasks run."""
    actors: Mapping[Hashable, bool] = {}
    """Whether each actor may restart elsewhere, by its token."""
    bundles: Mapping[BundleToken, bool] = {}
    """Whether anything runs in each reservation."""
    objects: Mapping[bytes, Primary] = {}
    owners: Collection[bytes] = ()
    """Idle workers that own objects that others hold, exiting workers, and successors that are starting."""
    drivers: int = 0
    unschedulable: Collection[Hashable] = ()
    """Restartable actors that no other node can host; a suitable node may still join."""
    states: int = 0
    """Copies of durable actors' state that other nodes have not replaced yet."""
    records: int = 0
    """Owners on other nodes whose records are held here."""
    job_logs: int = 0
    job_folders: int = 0
    """Folders of jobs whose written files no other node has taken."""
    job_bytes_sent: int = 0
    """The count changes while a large folder is sent, which is progress too."""
    disk_ends: bool = False
    """Whether an autoscaler terminates the machine when the node exits."""

    def left(self) -> dict[str, int]:
        """Counts by kind, for display."""
        counts = {
            "tasks": len(self.tasks),
            "actors": len(self.actors),
            "placement groups": len(self.bundles),
            "objects": len(self.objects),
            "owners": len(self.owners),
            "actor states": self.states,
            "records of owners": self.records,
            "logs of jobs": self.job_logs,
            "job folders": self.job_folders,
            PROGRAMS: self.drivers,
        }
        return {what: count for what, count in counts.items() if count}


class RecallLease(msgspec.Struct, frozen=True):
    """Effect: ask the owner to return this lease after the running task."""

    lease_id: int


class EndTask(msgspec.Struct, frozen=True):
    """Effect: kill the task under this lease, so that it is retried elsewhere."""

    lease_id: int


class MoveActor(msgspec.Struct, frozen=True):
    """Effect: stop the actor and restart it elsewhere. With `now`, its running calls are interrupted."""

    token: Hashable
    now: bool


class EndActor(msgspec.Struct, frozen=True):
    """Effect: stop the actor permanently."""

    token: Hashable


class ReturnBundles(msgspec.Struct, frozen=True):
    """Effect: return the bundles."""

    bundles: BundleToken


class Send(msgspec.Struct, frozen=True):
    """Effect: move these primary copies to another node."""

    node_id: bytes
    object_ids: tuple[bytes, ...]


class StartOwnerTransfer(msgspec.Struct, frozen=True):
    """Effect: a worker transfers ownership to a successor and exits. With `now` it stops waiting for its tasks."""

    worker_id: bytes
    now: bool = False


class Finish(msgspec.Struct, frozen=True):
    """The last effect: the node may exit. `lost` counts the abandoned items by kind."""

    lost: dict[str, int]


type Effect = RecallLease | EndTask | MoveActor | EndActor | ReturnBundles | Send | StartOwnerTransfer | Finish


class Drain:
    """The state of one drain. `tasks_ms` is the deadline for running work, `limit_ms` for the node's exit."""

    def __init__(self, now_ms: float, tasks_ms: float, limit_ms: float = inf) -> None:
        self.tasks_ms = tasks_ms
        self.limit_ms = limit_ms
        self.finished = False
        self._asked: set[Hashable] = set()
        """Effects already issued."""
        self._sent: dict[bytes, bytes] = {}
        """Objects in transit -> their destination."""
        self._given: dict[bytes, int] = {}
        """Bytes by node."""
        self._moved_ms = now_ms
        """The time of the last progress."""
        self._seen: NodeContents | None = None

    def plan(self, here: NodeContents, nodes: Mapping[bytes, float], now_ms: float) -> list[Effect]:
        """Returns the next effects. `nodes` are the other reachable, non-draining nodes, with the used share of their
        object stores. Call it on each change, and often enough for the deadlines.
        """
        if self.finished:
            return []
        if here != self._seen:
            self._seen = here
            self._moved_ms = now_ms
        late = now_ms >= self.tasks_ms
        lost = here.left()
        if not lost or (late and lost.keys() == {PROGRAMS}) or now_ms >= self.limit_ms or self._is_stuck(here, now_ms):
            self.finished = True
            return [Finish(lost)]
        effects: list[Effect] = [EndTask(each) if late else RecallLease(each) for each in here.tasks]
        for token, movable in here.actors.items():
            if movable and (late or token not in here.unschedulable):
                effects.append(MoveActor(token, late))
            elif late:
                effects.append(EndActor(token))
        effects += [ReturnBundles(bundles) for bundles, busy in here.bundles.items() if not busy]
        owners_late = now_ms >= self.tasks_ms + min(self.limit_ms - self.tasks_ms, OWNERS_STUCK_MS) / 2
        effects += [StartOwnerTransfer(worker_id, owners_late) for worker_id in here.owners]
        effects = [each for each in effects if each not in self._asked]
        self._asked.update(effects)
        return effects + self._send(here.objects, nodes)

    def _is_stuck(self, here: NodeContents, now_ms: float) -> bool:
        if here.job_folders and here.disk_ends:
            return False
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

    def on_send_failed(self, object_id: bytes) -> None:
        """The destination failed to take an object."""
        self._sent.pop(object_id, None)

    def unanswered(self, node_id: bytes) -> None:
        """The connection to a node broke, so its requests may be lost."""
        self._sent = {x: at for x, at in self._sent.items() if at != node_id}
