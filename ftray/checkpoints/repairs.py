"""Recomputes large results whose files turn out to be unusable when they are read.

Role: shell, in the owner, under the runtime's lock. The owner keeps a call and its arguments while one of its large
results is referenced, within `lineage_bytes_max`. A call that has just run keeps no large arguments.

Rule: a recomputed value that differs from the stored one replaces it only if no key and no other result of the call
depends on the old one. Otherwise the reader gets an error. The record is replaced either way, so the next run agrees
with itself.
"""

from __future__ import annotations

from copy import copy
from functools import partial

from msgspec.structs import replace

from ftray.checkpoints.calls import Call, CheckpointedCalls
from ftray.checkpoints.identities import Identities
from ftray.checkpoints.large_values import RECOMPUTED, REFUSED
from ftray.checkpoints.service import Reply
from ftray.ids import return_ids
from ftray.ownership.objects import FAILED, INLINE, location_of
from ftray.ownership.references import Entry
from ftray.serialization.errors import describe_error
from ftray.worker.runtime.state import Runtime
from ftray.worker.runtime.waiting import Callback
from ftray.worker.submission.task_manager import TaskManager
from ftray.worker.submission.task_submitter import TaskSubmitter

CALL_BYTES = 2_000


class _Kept:
    __slots__ = ("call", "objects", "replacement", "size_bytes", "waiting")

    def __init__(self, call: Call, objects: list[bytes], size_bytes: int) -> None:
        self.call = copy(call)
        self.call.task = call.task.for_lineage(call.task.holds)
        self.objects = set(objects)
        self.size_bytes = size_bytes
        self.waiting: dict[bytes, list[Reply]] = {}
        self.replacement: dict[bytes, bytes] = {}
        """The final replies for objects that have come out differently."""


class Repairs:
    def __init__(
        self, runtime: Runtime, calls: CheckpointedCalls, identities: Identities, tasks: TaskManager,
        submitter: TaskSubmitter,
    ) -> None:  # fmt: skip
        self._runtime = runtime
        self._calls = calls
        self._identities = identities
        self._tasks = tasks
        self._submitter = submitter
        self.kept: dict[bytes, _Kept] = {}
        """By task, oldest first."""
        self._size_bytes = 0

    def keep(self, call: Call, objects: list[bytes], ran: bool) -> None:
        entries = self._runtime.entries
        stored_bytes = sum(found.size for x in call.task.holds if (found := location_of(entries.get(x))) is not None)
        if (ran and stored_bytes) or not self._runtime.endpoint:  # Local mode verifies values when it finds them.
            return
        kept = self.kept[call.task.task_id] = _Kept(call, objects, CALL_BYTES + len(call.payload) + stored_bytes)
        self._runtime.table.add_submitted(call.task.holds)
        self._size_bytes += kept.size_bytes
        while self._size_bytes > self._runtime.config.lineage_bytes_max:
            self._drop(next(iter(self.kept)))

    def on_freed(self, object_id: bytes) -> None:
        if (kept := self.kept.get(object_id[:16])) is not None:
            kept.objects.discard(object_id)
            if not kept.objects:
                self._drop(object_id[:16])

    def _drop(self, task_id: bytes) -> None:
        kept = self.kept.pop(task_id)
        self._size_bytes -= kept.size_bytes
        self._runtime.table.remove_submitted(kept.call.task.holds)

    def recompute(self, object_id: bytes, reply: Reply) -> None:
        """Runs the object's call again, as a new task."""
        kept = self.kept.get(object_id[:16])
        if kept is None or object_id not in kept.objects or self._runtime.closed:
            reply(None)
        elif object_id in kept.replacement:
            reply(kept.replacement[object_id])
        elif object_id in kept.waiting:
            kept.waiting[object_id].append(reply)
        else:
            kept.waiting[object_id] = [reply]
            self._run(kept, object_id)

    def _run(self, kept: _Kept, object_id: bytes) -> None:
        context, call = self._runtime.root_context, copy(kept.call)
        task_id = context.prefix + context.counter().to_bytes(4, "little")
        task = call.task = replace(call.task, task_id=task_id, attempt=0, last_attempt=0, frame=b"")
        self._submitter.hold(task, call.payload, "")
        self._tasks.unpark(task)
        new_id = task_id + object_id[16:]
        entry = self._runtime.entries[new_id]
        entry.waiters = [Callback(partial(self._on_recomputed, kept, object_id))]
        self._runtime.released.extend(each for each in return_ids(task_id, task.num_returns) if each != new_id)
        self._calls.run(call)
        self._runtime.flush()

    def _on_recomputed(self, kept: _Kept, object_id: bytes, new_id: bytes, entry: Entry) -> None:
        known = self._identities.known
        if entry.state is FAILED:
            kind, message, _ = describe_error(entry.value)
            result = REFUSED + f"its task failed when it ran again ({kind}: {message})".encode(errors="replace")
        elif entry.state is not INLINE or new_id not in known:
            result = REFUSED + b"its recomputed value could not be stored"
        elif known[new_id] == known.get(object_id):
            result = RECOMPUTED + entry.value
        elif object_id in self._calls.used or kept.call.task.num_returns > 1:
            result = REFUSED + b"its task gave another value when it ran again, while other results depend on the first"
            kept.replacement[object_id] = result
        else:
            result = kept.replacement[object_id] = RECOMPUTED + entry.value
            if object_id in known:
                known[object_id] = known[new_id]
        self._runtime.released.append(new_id)
        for reply in kept.waiting.pop(object_id):
            reply(result)
