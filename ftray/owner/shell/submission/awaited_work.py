"""Tells another process what a result or a running task waits for here: one step in the graph of waits.

Role: shell, under the runtime's lock. `execution/needs_search.py` follows the steps from process to process.

Rule: running code counts as waiting for every pending object that its process has, since it may poll for them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial

import msgspec

from ftray.base.ids import GROUP_READY_SUFFIX, TASK_ID_BYTES
from ftray.base.wire.messages import PeerHello
from ftray.base.wire.peer_messages import PeerQuery
from ftray.gcs.state.tables import ActorRecord, ActorState, GroupRecord
from ftray.owner.references.objects import PENDING
from ftray.owner.shell.rpc.gcs_access import GcsAccess
from ftray.owner.shell.rpc.peers import Reply
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.shell.submission.actor_submitter import ActorSubmitter
from ftray.owner.shell.submission.placement_groups import GroupWatcher
from ftray.owner.tasks.actor_calls import ALIVE, ActorCalls
from ftray.owner.tasks.dispatch import TaskDispatcher
from ftray.owner.tasks.records import TaskRecord
from ftray.owner.tasks.states import QUEUED, THROTTLED, WAITING

RUNNING_CODE = b""
"""A placeholder for an object's id, which stands for whatever the process runs."""


class WhatIsAwaited(PeerQuery):
    """The reply is a packed `Step`."""

    what = "awaited_work"
    object_ids: list[bytes]


class Need(msgspec.Struct):
    """What a task, actor or bundle that has not started asks for."""

    resources: dict[str, float]
    constructor_node: bytes = b""
    """For an actor: the node on which its constructor may be running. Its process has no known address yet."""


class Step(msgspec.Struct):
    needs: dict[bytes, Need] = {}
    """The resource needs that were found, by the id of the task or actor that has them."""
    further: dict[bytes, tuple[str, list[bytes]]] = {}
    """The processes to ask next, each with its endpoint and the ids to ask about."""

    def refer(self, worker_id: bytes, endpoint: str, object_id: bytes) -> None:
        self.further.setdefault(worker_id, (endpoint, []))[1].append(object_id)


class AwaitedWork:
    def __init__(
        self, runtime: Runtime, gcs: GcsAccess, dispatcher: TaskDispatcher, actors: ActorSubmitter, groups: GroupWatcher
    ) -> None:
        self._runtime = runtime
        self._gcs = gcs
        self._dispatcher = dispatcher
        self._actors = actors
        self._groups = groups

    def on_query(self, peer: PeerHello, query: WhatIsAwaited, reply: Reply) -> None:
        self.find(query.object_ids, lambda step: reply(msgspec.msgpack.encode(step)))

    def find(self, ids: Iterable[bytes], done: Callable[[Step], None]) -> None:
        """Follows these objects, tasks or actors as far as this process knows them."""
        step = Step()
        tasks = self._dispatcher.tasks.by_id
        found: dict[bytes, TaskRecord] = {}
        called: dict[bytes, ActorCalls] = {}
        group_ids: list[bytes] = []
        stack = list(ids)
        seen = set()
        while stack:
            each = stack.pop()
            if each in seen:
                continue
            seen.add(each)
            entry = self._runtime.entries.get(each)
            if each == RUNNING_CODE:
                stack += [x for x, held in self._runtime.entries.items() if held.state is PENDING]
                stack += tasks
            elif entry is not None and entry.owner is not None:
                step.refer(entry.owner, entry.owner_endpoint, each)
            elif (task := tasks.get(each[:TASK_ID_BYTES])) is not None:
                found[task.task_id] = task
                if task.state is WAITING:
                    stack += [x for _, x in task.deps]
                if task.actor is not None and task.actor.actor_id not in called:
                    called[task.actor.actor_id] = task.actor
                    stack += self._before_call(task.actor)
            elif each.endswith(GROUP_READY_SUFFIX):
                group_ids = self._groups.awaited()
            elif (calls := self._actors.calls.get(each[:TASK_ID_BYTES])) is not None and calls.state != ALIVE:
                stack += self._actors.creation.holds.get(calls.actor_id, ())
        self._add_tasks(step, found)
        for calls in called.values():
            if calls.state == ALIVE:
                step.refer(calls.worker_id, calls.endpoint, RUNNING_CODE)
        self._add_unstarted(step, [x for x, calls in called.items() if calls.state != ALIVE], group_ids, done)

    def _before_call(self, calls: ActorCalls) -> list[bytes]:
        """What may hold back any call of an actor: its creation, and other calls that lack their arguments."""
        tasks = self._dispatcher.tasks.by_id.values()
        return [calls.handle_id, *(x.task_id for x in tasks if x.actor is calls and x.state is WAITING)]

    def _add_tasks(self, step: Step, tasks: dict[bytes, TaskRecord]) -> None:
        for lease in self._dispatcher.leases.values():
            if not tasks.keys().isdisjoint(lease.inflight):
                step.refer(lease.worker_id, lease.endpoint, RUNNING_CODE)
        queued = {x.cls.class_id: x for x in tasks.values() if x.actor is None and x.state in (QUEUED, THROTTLED)}
        for task in queued.values():
            step.needs[task.task_id] = Need(task.cls.resources)

    def _add_unstarted(
        self, step: Step, actor_ids: list[bytes], group_ids: list[bytes], done: Callable[[Step], None]
    ) -> None:
        unread = {*actor_ids, *group_ids}

        def on_record(key: bytes, record: ActorRecord | GroupRecord | None) -> None:
            if isinstance(record, GroupRecord):
                for index, bundle in enumerate(record.bundles):
                    step.needs[b"%s%d" % (key, index)] = Need(bundle.resources)
            elif record is not None and record.state not in (ActorState.ALIVE, ActorState.DEAD):
                step.needs[key] = Need(record.resources, record.node_id if record.state is ActorState.PLACING else b"")
            unread.remove(key)
            if not unread:
                done(step)

        if not unread:
            done(step)
        for actor_id in actor_ids:
            self._gcs.actor(actor_id, partial(on_record, actor_id))
        for group_id in group_ids:
            self._gcs.group(group_id, partial(on_record, group_id))
