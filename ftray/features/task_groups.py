"""Keeps the placement groups of a task that succeeds, and removes those of a task that raises.

Role: shell, in workers. The leader removes the groups that are not kept when their worker dies
(`gcs/state/abandoned_groups.py`). A task that removes its groups itself therefore costs no further command.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from ftray.gcs.state.commands import JobKvPut, RemoveGroup
from ftray.gcs.state.namespaces import KEPT_GROUPS
from ftray.owner.features import Feature
from ftray.owner.shell.gcs_queries import ask_gcs

if TYPE_CHECKING:
    from ftray.features.core import Core
    from ftray.owner.features import Push
    from ftray.owner.shell.owner import Owner
    from ftray.worker.execution.state import WorkerState


class TaskGroups(Feature):
    def __init__(self, owner: Owner) -> None:
        self._owner = owner
        self.created: dict[bytes, None] = {}
        """The groups that the running task has created and not removed."""

    def before_call_returns(self, message: Push, is_cut_short: bool) -> None:
        owner = self._owner
        while self.created:
            command = JobKvPut(owner.runtime.job_id, KEPT_GROUPS, self.created.popitem()[0], b"")
            ask_gcs(owner, "keeping a placement group", owner.gcs.command, command)

    def before_call_raises(self, error: BaseException) -> None:
        owner = self._owner
        while self.created:
            command = RemoveGroup(self.created.popitem()[0], "the task that created it has failed")
            ask_gcs(owner, "removing a placement group", owner.gcs.command, command)


def note_creation(core: Core, worker: WorkerState, group_id: bytes) -> None:
    worker.announces_returns = True
    with core.runtime.lock:
        if core.task_groups is None:
            core.task_groups = TaskGroups(core)
            core.runtime.features.attach(core.task_groups)
        core.task_groups.created[group_id] = None
