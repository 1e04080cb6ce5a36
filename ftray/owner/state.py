"""All that an owner knows and decides: its references, tasks and lineage.

Role: pure. Events are the methods of the parts, and all parts queue their effects on `effects`. `shell/owner.py` is the
only consumer of that queue.
"""

from __future__ import annotations

from ftray.base.config import Config
from ftray.base.fatal_work import Losses, NodeDeaths
from ftray.base.wire.task_messages import QueueUse
from ftray.owner.features import Feature
from ftray.owner.lineage.reconstruction import Reconstruction
from ftray.owner.references.objects import ObjectTable
from ftray.owner.references.table import ReferenceTable
from ftray.owner.tasks.dispatch import TaskDispatcher
from ftray.owner.tasks.kept_results import KeptResults
from ftray.owner.tasks.policy import OwnerPolicy
from ftray.owner.tasks.records import TaskRecord
from ftray.owner.tasks.retries import Retries
from ftray.owner.tasks.speculation import Backups
from ftray.owner.tasks.states import SENT
from ftray.owner.tasks.table import TaskTable


class OwnerState:
    def __init__(self, config: Config, references: ReferenceTable, features: Feature) -> None:
        entries = references.entries
        self.effects = references.effects
        self.objects = ObjectTable(entries)
        self.tasks = TaskTable()
        self.dispatcher = TaskDispatcher(self.tasks, 0, 0, 0.0, 0.0, entries, self.effects)
        self.policy = OwnerPolicy(self.dispatcher, entries)
        self.kept_results = KeptResults(entries, self.dispatcher.backpressure.stored.by_id)
        self.retries = Retries(self.dispatcher, lambda: self._config.node_avoid_ms > 0)
        self.backups = Backups(self.dispatcher, self.may_be_fatal)
        self.node_deaths = NodeDeaths()
        self.reconstruction = Reconstruction(references, self.objects, self.tasks, features)
        self.configure(config)

    def configure(self, config: Config) -> None:
        """Applies the settings. A driver gets the session's when it registers, before its first task."""
        self._config = config
        dispatcher = self.dispatcher
        dispatcher.want_max = config.lease_want_max
        dispatcher.depth_max = config.pipeline_depth_max
        dispatcher.pipeline_work_us = config.pipeline_work_ms * 1000.0
        dispatcher.tick_us = config.recall_after_ms * 1000.0
        dispatcher.backpressure.stall_after_ms = config.stall_after_ms
        self.policy.throttles = bool(config.throttle_producers)
        self.policy.order.enabled = bool(config.reorder_tasks)
        if self.reconstruction.enabled:  # News of other nodes has come first, and found the default limit.
            self.record_lineage()

    def record_lineage(self) -> None:
        """Objects can be lost from now on, as in a cluster with other nodes."""
        self.reconstruction.enable(self._config.lineage_bytes_max)

    def may_be_fatal(self, task: TaskRecord, unconfirmed: int) -> bool:
        """Whether a task's next attempt has to be a trial, if `unconfirmed` more of its nodes turn out to be dead."""
        if task.node_retries_left is None:
            return False
        limit = self._config.fatal_node_losses
        return self.node_deaths.evidence(task.losses or Losses(), limit, unconfirmed + 1) is not None

    def on_uses_get(self, task_id: bytes, attempt: int, use: QueueUse) -> TaskRecord | None:
        """An attempt is about to remove items from a queue, so it must be the one that counts. Returns its task, or
        None if the attempt is stale."""
        if (race := self.backups.races.get(task_id)) is not None:
            if (running := next((x for x in race.running.values() if x.attempt == attempt), None)) is None:
                return None
            self.backups.win(running)
        task = self.tasks.find(task_id)
        if task is None or task.state is not SENT or task.attempt != attempt:
            return None
        task.on_uses_get(use)
        return task

    def settle(self) -> None:
        """Makes the decisions that wait until an event is over: which tasks go first, and which may leave the
        throttle."""
        if self.policy.order.lacking:
            self.policy.order.promote_lacking()
        if self.dispatcher.backpressure.held:
            self.dispatcher.release_throttled()

    def tick(self, now_ms: float) -> bool:
        """Follows the passing of `recall_after_ms`. Returns whether further ticks are needed."""
        config = self._config
        is_busy = self.dispatcher.tick(max(1, config.lease_linger_ms // config.recall_after_ms))
        for lease, task in self.dispatcher.stragglers():
            self.backups.on_straggler(lease, task)
        nodes = self.retries.nodes
        if nodes.watched:
            nodes.tick(now_ms)
            is_busy |= nodes.paused
        self.policy.tick()
        self.settle()
        return is_busy
