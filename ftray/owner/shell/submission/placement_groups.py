"""The client side of placement groups: their readiness, and the effect on their tasks.

Role: shell, in drivers and workers, under the runtime's lock. The GCS manages the bundles. A group's tasks simply
request resources that only its bundles offer. This process watches the groups it uses until they are removed.

Rules:
- Tasks wait indefinitely for a group that is not yet created, or lacks bundles.
- A node's work for each event grows with the classes that ask it for leases. So while many groups have not been placed
  yet, the tasks of further ones do not ask.
- Tasks of a removed group fail with an error that says so, even if their worker's death is seen first.
- Handles exist only after the GCS has the group, so a group unknown to the GCS was removed long ago.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from functools import partial

from msgspec import Struct

from ftray.base import system
from ftray.exceptions import TaskPlacementGroupRemoved
from ftray.gcs.state.groups import reason_of
from ftray.gcs.state.tables import GroupRecord, GroupState
from ftray.owner.shell.rpc.gcs_access import GcsAccess
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.shell.submission.task_manager import TaskManager
from ftray.owner.tasks.dispatch import ClassQueue
from ftray.owner.tasks.effects import (
    GroupCreated,
)
from ftray.owner.tasks.records import TaskRecord
from ftray.owner.tasks.siblings import ASKING_MAX

log = logging.getLogger("ftray.worker")

WARN_INTERVAL_MS = 60_000.0
"""One lost node can damage many groups; a process warns about the first one only."""

OnSettled = Callable[[bool], None]
"""A callback that is called once: with True when all of a group's bundles are placed, False when it is removed."""


class _WatchedGroup(Struct, eq=False):
    created: bool = False
    unplaced_s: float | None = None
    """The Unix time since which the group has lacked bundles."""
    waiters: dict[bytes, OnSettled] = {}
    """The callbacks that wait for the group, by the object that each resolves."""
    prune_above: int = 0
    classes: list[ClassQueue] = []


class GroupWatcher:
    """Watches the placement groups used here, and fails the tasks of removed ones."""

    def __init__(self, runtime: Runtime, gcs: GcsAccess, tasks: TaskManager) -> None:
        self._runtime = runtime
        self._gcs = gcs
        self._dispatcher = runtime.state.dispatcher
        self._tasks = tasks
        self._watched: dict[bytes, _WatchedGroup] = {}
        self._new: set[bytes] = set()
        """The watched groups that are not known to have been placed once."""
        self.unfitted: set[bytes] = set()
        """The watched groups that the live nodes could not hold."""
        self._any_removed = False
        self._warn_after_ms = 0.0

    def when_settled(self, group_id: bytes, object_id: bytes, callback: OnSettled) -> None:
        """Calls `callback` when the group is ready or removed; at once if it is known to be ready. It may be dropped
        once the object is freed."""
        watched = self._watch(group_id)
        if watched.created:
            callback(True)
            return
        watched.waiters[object_id] = callback
        if len(watched.waiters) > watched.prune_above:
            watched.waiters = {x: each for x, each in watched.waiters.items() if x in self._runtime.entries}
            watched.prune_above = 2 * len(watched.waiters)

    @property
    def in_use(self) -> bool:
        return bool(self._watched)

    def awaited(self) -> list[bytes]:
        """The groups used here that lack bundles."""
        return [group_id for group_id, watched in self._watched.items() if not watched.created]

    def group_of(self, object_id: bytes) -> bytes:
        """The group whose `ready()` has returned this pending object, or b''."""
        return next((group_id for group_id, watched in self._watched.items() if object_id in watched.waiters), b"")

    def use(self, cls: ClassQueue) -> None:
        self._watch(cls.group).classes.append(cls)
        cls.awaits_group = cls.group in self._new and len(self._new) > ASKING_MAX

    def _watch(self, group_id: bytes) -> _WatchedGroup:
        watched = self._watched.get(group_id)
        if watched is None:
            watched = self._watched[group_id] = _WatchedGroup()
            self._new.add(group_id)
            self._gcs.watch_group(group_id, self._on_record)
        return watched

    def _on_record(self, record: GroupRecord | None, group_id: bytes) -> None:
        watched = self._watched.get(group_id)
        if watched is None:
            return
        if record is None:  # this head may be behind
            self._gcs.group(group_id, partial(self._if_removed, group_id))
            return
        if group_id in self._new and record.state in (GroupState.CREATED, GroupState.RESCHEDULING):
            self._new.remove(group_id)
            for cls in watched.classes:
                self._dispatcher.on_group_placed(cls)
            self._runtime.flush()
        watched.created = record.state is GroupState.CREATED
        watched.unplaced_s = None if watched.created else watched.unplaced_s or system.wall_time()
        self._set_unfitted(group_id, watched.unplaced_s if record.missing else None)
        if watched.created:
            self._notify(watched, lambda cls: self._runtime.effects.append(GroupCreated(cls)))
        elif record.state is GroupState.RESCHEDULING and record.missing:
            self._warn(record)
        else:
            self._if_removed(group_id, record)

    def _set_unfitted(self, group_id: bytes, unplaced_s: float | None) -> None:
        if (unplaced_s is not None) != (group_id in self.unfitted):
            self.unfitted ^= {group_id}
            # The GCS says what is missing only after this time.
            earliest_s = system.wall_time() - self._runtime.config.infeasible_timeout_ms / 1000
            self._tasks.costs.review_wait(unplaced_s and max(unplaced_s, earliest_s))

    def _warn(self, record: GroupRecord) -> None:
        now_ms = self._runtime.reactor.now_ms()
        if now_ms >= self._warn_after_ms:
            self._warn_after_ms = now_ms + WARN_INTERVAL_MS
            log.warning(
                "placement group %s %s. Tasks and actors of the lost bundles wait until a suitable node joins.",
                record.group_id.hex(),
                reason_of(record),
            )

    def _if_removed(self, group_id: bytes, record: GroupRecord | None) -> None:
        if group_id not in self._watched or (record is not None and record.state is not GroupState.REMOVED):
            return
        watched = self._watched.pop(group_id)
        self._new.discard(group_id)
        watched.created = False
        self._set_unfitted(group_id, None)
        self._gcs.unwatch_group(group_id)
        self._any_removed = True
        for cls in watched.classes:
            cls.awaits_group = False
            cls.group_removed = record.cause.reason if record is not None and record.cause is not None else ""
        self._notify(watched, self.fail_queued)

    def _notify(self, watched: _WatchedGroup, on_class: Callable[[ClassQueue], None]) -> None:
        while watched.waiters:
            watched.waiters.popitem()[1](watched.created)
        for cls in watched.classes:
            on_class(cls)
        self._runtime.dispatch()
        self._runtime.flush()

    def is_created(self, cls: ClassQueue) -> bool:
        """Whether all bundles of this class's group are placed. True if it has no group."""
        return not cls.group or (cls.group in self._watched and self._watched[cls.group].created)

    def error(self, task: TaskRecord) -> TaskPlacementGroupRemoved:
        """The error of a task whose group was removed."""
        group = task.cls.group.hex()
        why = task.cls.group_removed
        text = f"{task.function.name} was to run in placement group {group}, which was removed"
        return TaskPlacementGroupRemoved(f"{text}: {why}" if why else text)

    def fail_queued(self, cls: ClassQueue) -> None:
        """Fails the queued tasks of a class whose group was removed, and closes its leases."""
        for lease in list(cls.leases.values()):
            self._dispatcher.close(lease)
        for task in self._dispatcher.withdraw(cls.class_id):
            self._tasks.fail(task, self.error(task))

    def fail_removed(self, classes: Iterable[ClassQueue]) -> None:
        """`fail_queued` for each class that requests leases: tasks may since have become ready, or be retrying."""
        if self._any_removed:
            for cls in list(classes):
                if cls.queue and cls.group_removed is not None:
                    self.fail_queued(cls)

    def on_worker_died(self, tasks: list[TaskRecord], otherwise: Callable[[list[TaskRecord]], None]) -> None:
        """Handles tasks of one class whose worker died: fails them if their group was removed, else calls
        `otherwise`."""
        cls: ClassQueue = tasks[0].cls

        def on_read(record: GroupRecord | None) -> None:
            self._if_removed(cls.group, record)
            if cls.group_removed is not None:
                for task in tasks:
                    self._tasks.fail(task, self.error(task))
            else:
                otherwise(tasks)
            self._runtime.flush()

        self._gcs.group(cls.group, on_read)
