"""Records what an owner loses to faults, and how that ends.

Role: shell, under the runtime's lock. Events are merged here and sent to the raylet, which stores them. A task that
succeeds at its first attempt never gets here.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping

from ftray.base import system
from ftray.base.wire.messages import RecordHistory
from ftray.base.wire.reactor import Alarm
from ftray.gcs.history.buffer import Buffer
from ftray.gcs.history.events import NAME_CHARS_MAX, Event, Example, actor_fault, clip, node_fault
from ftray.gcs.history.losses import Losses
from ftray.gcs.history.storage import encode_batch
from ftray.gcs.state.tables import ActorRecord
from ftray.owner.lineage.comparison import Outcome
from ftray.owner.shell.rpc.raylet_client import RayletClient
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.shell.submission.costs import OwnerCosts
from ftray.owner.tasks.actor_calls import ActorCalls
from ftray.owner.tasks.costs import Work
from ftray.owner.tasks.records import TaskRecord

DELAY_MS = 100.0
DIFFERENCES_MAX = 1_000


class OwnerHistory:
    def __init__(self, runtime: Runtime, raylet: RayletClient, costs: OwnerCosts) -> None:
        self._runtime = runtime
        self._raylet = raylet
        self._costs = costs
        self._buffer = Buffer()
        self._alarm = Alarm(runtime.reactor, self._send)
        self.tasks = Losses("tasks_interrupted", self._report)
        self.objects = Losses("objects_lost", self._report)
        self._differences: set[tuple[str, Outcome]] = set()
        self._incarnations: dict[bytes, int] = {}
        self._interrupted: Counter[str] = Counter()
        """How many tasks each fault of a node has interrupted."""
        self._cut_calls: dict[bytes, list[TaskRecord]] = {}
        """The calls of each actor's broken channel, until the GCS gives the cause."""
        self._cut_work: dict[bytes, list[Work | None]] = {}
        self._cut_nodes: dict[bytes, bytes] = {}
        self._actor_faults: dict[bytes, str] = {}
        """The fault that ended the incarnation to which each actor's calls were sent."""

    def on_incarnations(self, incarnations: Mapping[bytes, int]) -> None:
        self._incarnations.update(incarnations)

    def fault_of(self, node_id: bytes) -> str:
        return node_fault(node_id, self._incarnations.get(node_id, 1))

    # --- tasks --------------------------------------------------------------------------------------------------------

    def on_interrupted(self, tasks: Iterable[TaskRecord], fault: str, node_id: bytes) -> None:
        now_s = system.wall_time()
        for task in tasks:
            self.tasks.lose(task.task_id, task.function.name, fault, now_s, node_id)

    def on_ended(self, task: TaskRecord, kind: str = "tasks_retried") -> None:
        """A task that may have been interrupted has returned, or is abandoned."""
        if task.task_id in self.tasks.open:
            self.tasks.settle(task.task_id, kind, system.wall_time())

    def on_failed(self, task: TaskRecord) -> None:
        has_raised = task.last_run is not None and task.last_run[1] is not None  # It ran to its end.
        self.on_ended(task, "tasks_cancelled" if task.cancelled else "tasks_retried" if has_raised else "tasks_failed")

    def on_node_dead(self, node_id: bytes) -> int:
        """Returns how many tasks and calls the history counts as interrupted by the node's death."""
        fault = self.fault_of(node_id)
        for actor_id in [actor_id for actor_id, cut_at in self._cut_nodes.items() if cut_at == node_id]:
            self._actor_faults.setdefault(actor_id, fault)
            self._link_calls(actor_id)
        return self._interrupted.pop(fault, 0)

    def on_differed(self, task: TaskRecord, outcome: Outcome) -> None:
        """Reports that a task's attempts have differed, once for each function and outcome."""
        name = clip(task.function.name, NAME_CHARS_MAX)
        runtime = self._runtime
        if task.options.accept_differences or (name, outcome) in self._differences:
            return
        if len(self._differences) >= DIFFERENCES_MAX:
            self._differences.clear()
        self._differences.add((name, outcome))
        runtime.features.on_attempts_differed(task)
        text = f"{name} gave another result when it ran again: {outcome.value}"
        place = runtime.node_id, runtime.worker_id, runtime.job_id
        examples = (Example(task.task_id, name),)
        self.record(Event(system.wall_time(), "attempts_differed", text, "", *place, examples=examples))

    # --- actor calls: the channel breaks before or after the GCS reports why ------------------------------------------

    def on_calls_cut(self, calls: ActorCalls) -> None:
        actor_id = calls.actor_id
        self._cut_calls.setdefault(actor_id, []).extend(calls.inflight.values())
        self._cut_nodes[actor_id] = calls.node_id
        self._cut_work[actor_id] = self._cut_work.get(actor_id) or self._costs.lost_calls(calls)
        self._link_calls(actor_id)

    def on_actor_ended(self, record: ActorRecord) -> None:
        """The incarnation that calls were sent to is over."""
        self._actor_faults.setdefault(record.actor_id, actor_fault(record, self.fault_of))
        self._link_calls(record.actor_id)

    def on_calls_survived(self, actor_id: bytes) -> None:
        """Records that an actor was alive when its calls were cut off: only the channel had broken."""
        self._take_cut(actor_id, is_repeated=True)

    def forget_actor(self, actor_id: bytes) -> None:
        """The actor has a new incarnation, or is no longer needed."""
        self._take_cut(actor_id, is_repeated=False)
        self._actor_faults.pop(actor_id, None)

    def _link_calls(self, actor_id: bytes) -> None:
        if (fault := self._actor_faults.get(actor_id)) is not None:
            calls = self._take_cut(actor_id, is_repeated=bool(fault))
            self.on_interrupted((each for each in calls if fault and not each.cancelled), fault, b"")

    def _take_cut(self, actor_id: bytes, is_repeated: bool) -> list[TaskRecord]:
        self._cut_nodes.pop(actor_id, None)
        for work in self._cut_work.pop(actor_id, ()):
            self._costs.add(work if is_repeated else None, useful=False)
        return self._cut_calls.pop(actor_id, [])

    # --- sending ------------------------------------------------------------------------------------------------------

    def record(self, event: Event) -> None:
        self._buffer.add(event)
        if self._raylet.link is not None:
            self._alarm.set(DELAY_MS)

    def _report(self, now_s: float, kind: str, fault: str, example: Example) -> None:
        runtime = self._runtime
        if kind == "tasks_interrupted" and fault.startswith("node:"):
            self._interrupted[fault] += 1
        self.record(
            Event(now_s, kind, "", fault, runtime.node_id, runtime.worker_id, runtime.job_id, examples=(example,))
        )

    def _send(self) -> None:
        batches = self._buffer.take()
        link = self._raylet.link
        registered = self._raylet.registered.message
        if link is not None and registered is not None:
            for batch in batches.values():
                link.send(RecordHistory(), encode_batch(batch))

    def close(self) -> None:
        """Closes the history, because this process is about to exit."""
        self.tasks.settle_all("tasks_cancelled", system.wall_time())
        self.objects.settle_all("objects_released", system.wall_time())
        self._send()
