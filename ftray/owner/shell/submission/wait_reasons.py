"""Says why a task has not ended: for its row in the state API, `GetTimeoutError`, the slow `get` warning, and the CLI.

Role: shell, under the runtime's lock. This is only what the owner knows. `ftray/raylet/waits` follows the causes
from here.
"""

from __future__ import annotations

from ftray.base.ids import GROUP_READY_SUFFIX, TASK_ID_BYTES, short, short_object
from ftray.base.wire.task_reports import SENT_TO_ACTOR, with_reason
from ftray.owner.references.objects import PENDING
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.shell.submission.actor_submitter import ActorSubmitter
from ftray.owner.shell.submission.placement_groups import GroupWatcher
from ftray.owner.shell.submission.task_submitter import TaskSubmitter
from ftray.owner.tasks.dispatch import Lease
from ftray.owner.tasks.records import TaskRecord
from ftray.owner.tasks.states import QUEUED, RACING, SENT, WAITING

ARGUMENTS_SHOWN = 3
GROUP_READY = "PlacementGroup.ready"


def awaits_group(group_id: bytes) -> str:
    return f"waits for placement group {short(group_id)}"


class WaitReasons:
    def __init__(
        self, runtime: Runtime, submitter: TaskSubmitter, actors: ActorSubmitter, groups: GroupWatcher
    ) -> None:
        self._runtime = runtime
        self._submitter = submitter
        self._actors = actors
        self._groups = groups

    def of_object(self, object_id: bytes) -> str:
        """Says why an object is not ready, as far as this process knows."""
        if (task := self._submitter.table.by_id.get(object_id[:TASK_ID_BYTES])) is not None:
            return with_reason(self.name_of(task), self.of_task(task))
        if object_id.endswith(GROUP_READY_SUFFIX) and (group_id := self._groups.group_of(object_id)):
            return with_reason(GROUP_READY, awaits_group(group_id))
        entry = self._runtime.entries.get(object_id)
        if entry is not None and entry.owner is not None:
            return f"an object of process {entry.owner.hex()[:12]}"
        return "unknown"

    def name_of(self, task: TaskRecord) -> str:
        is_call = task.actor is not None and task.state in (SENT, QUEUED)
        return f"{task.actor.name}.{task.method}" if is_call else task.function.name

    def of_task(self, task: TaskRecord) -> str:
        state = task.state
        calls = task.actor
        if state is WAITING:
            return self._missing_arguments(task)
        if state is QUEUED and calls is None:
            return self._submitter.leases.describe_queue(task.cls)
        if state is QUEUED:
            return f"waits for the actor ({self._actors.describe_state(calls)})"
        if state is SENT and calls is not None:
            return SENT_TO_ACTOR
        if state in (SENT, RACING) and (lease := self._submitter.dispatcher.lease_of(task)) is not None:
            return self.on_lease(lease, is_first=next(iter(lease.inflight)) == task.task_id)
        return task.reason

    def on_lease(self, lease: Lease, is_first: bool) -> str:
        return f"{'running on' if is_first else 'queued at'} {self._submitter.leases.describe_worker(lease)}"

    def _argument(self, object_id: bytes) -> str:
        producer = self._submitter.table.by_id.get(object_id[:TASK_ID_BYTES])
        return short_object(object_id) + ("" if producer is None else f" from {self.name_of(producer)}")

    def _missing_arguments(self, task: TaskRecord) -> str:
        entries = self._runtime.entries
        missing = [x for _, x in task.deps if (entry := entries.get(x)) is not None and entry.state is PENDING]
        names = ", ".join(map(self._argument, missing[:ARGUMENTS_SHOWN]))
        more = f" and {len(missing) - ARGUMENTS_SHOWN} more" if len(missing) > ARGUMENTS_SHOWN else ""
        return f"waits for {len(missing)} argument{'' if len(missing) == 1 else 's'}: {names}{more}"
