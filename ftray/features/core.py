"""The core of a driver or worker: its owner with the features attached, as the public API uses it.

Role: wiring. `ClusterCore`, `LocalCore` and `ClientCore` are its three kinds. A feature that few programs use, such as
checkpoints or tracing, attaches itself when it is first needed.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Protocol

from ftray.base.ids import TASK_ID_BYTES
from ftray.base.wire.ancestry import Series
from ftray.base.wire.messages import PeerHello
from ftray.exceptions import LocalRayletDiedError
from ftray.features.consumers import Consumers
from ftray.features.current_core import set_core
from ftray.features.durable.caller.calls_to_parked import CallsToParked
from ftray.features.durable.caller.keeping import DurableBorrowers
from ftray.features.durable.caller.receipts import Receipts
from ftray.features.durable.caller.repetitions import Repetitions
from ftray.features.progress.service import ProgressHolder, ProgressTickets
from ftray.features.succession.worker.borrower_poll import BorrowerPollAnswers, Callers
from ftray.features.succession.worker.shared_references import SharedReferences
from ftray.owner.shell.objects.repeats import RepeatedArguments
from ftray.owner.shell.owner import Owner, Parts
from ftray.owner.shell.rpc.function_table import is_internal_code
from ftray.owner.shell.rpc.gcs_access import GcsAccess
from ftray.owner.shell.rpc.raylet_client import LogSink, TraceSink
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.tasks.records import TaskRecord

if TYPE_CHECKING:
    from ftray.base.wire.messages import TasksLeft
    from ftray.features.durable.caller.recorder import CallRecorder
    from ftray.features.succession.worker.ownership_transfer import OwnershipTransfer
    from ftray.worker.execution.state import WorkerView
    from ftray.worker.wiring import Execution


class CheckpointHooks(Protocol):
    """What the other features and the driver need of `features/checkpoints`, which few processes import."""

    @property
    def series(self) -> Series | None: ...

    def reused(self) -> dict[str, int]: ...

    def key_of(self, task: TaskRecord) -> tuple[str, bytes] | None: ...

    def close(self, is_finished: bool) -> None: ...


class Core(Owner):
    is_client = False
    """Whether a proxy on the cluster owns this program's objects (`operations/client`)."""
    round_trip_us = 0.0
    """The time of a round trip to that proxy."""

    def __init__(
        self, runtime: Runtime, gcs: GcsAccess, parts: Parts, log_sink: LogSink = None, trace_sink: TraceSink = None
    ) -> None:
        super().__init__(runtime, gcs, parts, log_sink, trace_sink)
        self.execution: Execution | None = None
        """None in a driver."""
        self.callers: Callers | None = None
        """None in a driver."""
        self.checkpoints: CheckpointHooks | None = None
        self.task_groups: Any = None
        """A `TaskGroups`, once a task has created a placement group here."""
        self.on_actor_call: Callable[..., Callable[[Any], None] | None] | None = None
        """The hook for actor calls that may write. It is set once a checkpointed task or its subtask has run here."""
        self.shows_progress = False
        """Whether `get` and `wait` show progress bars by default."""
        self.arguments = RepeatedArguments(self.objects)
        tasks = self.task_manager
        peers = self.peers
        self.progress_holder = ProgressHolder(runtime, peers, self.objects, self.callbacks)
        self.progress_tickets = ProgressTickets(runtime, peers, tasks, self.progress_holder, self._checkpoint_of)
        self.consumers = Consumers(runtime, peers, lambda: None if self.execution is None else self.execution.state)
        self.repetitions = Repetitions(self, lambda: None if self.execution is None else self.execution.state)
        self.receipts = Receipts(runtime, self.actors)
        self.durable_borrowers = DurableBorrowers(runtime, gcs, peers, self._on_review)
        self.shared_references = SharedReferences(self, self.durable_borrowers, self.receipts)
        BorrowerPollAnswers(
            runtime,
            self.raylet,
            self.liveness,
            peers,
            self.channels_to,
            lambda: self.callers,
            self.shared_references.received,
        )
        parked = CallsToParked(runtime, tasks)
        progress = self.progress_holder, self.progress_tickets
        for feature in (*progress, self.repetitions, self.receipts, parked, self.shared_references):
            runtime.features.attach(feature)

    @property
    def worker_state(self) -> WorkerView | None:
        """None in a driver."""
        return None if self.execution is None else self.execution.state

    @property
    def outbox(self) -> CallRecorder | None:
        """The record of its calls, if this process hosts a durable actor."""
        return self.receipts.outbox

    def _on_review(self, owner: PeerHello, object_ids: list[bytes]) -> None:
        if self.outbox is not None:
            self.outbox.on_review(owner, object_ids)

    def _checkpoint_of(self, task: TaskRecord) -> tuple[str, bytes] | None:
        return None if self.checkpoints is None else self.checkpoints.key_of(task)

    def ownership_transfer(self) -> OwnershipTransfer:
        from ftray.features.succession.worker.ownership_transfer import OwnershipTransfer  # few processes need it

        return OwnershipTransfer(self, self.shared_references, self.durable_borrowers)

    def ask_node(self, what: str, arguments: dict[str, Any]) -> Any:
        """Answers a CLI query in a session that has no node."""
        raise LocalRayletDiedError("this session has no node")

    def on_cluster[T](self, function: Callable[..., T], *arguments: object) -> T:
        """Calls one of ftray's functions in the process that owns this program's objects, which is this one unless it
        is a client. Not under the lock."""
        return function(*arguments)

    def mark_read_ahead(self, object_id: bytes) -> None:
        """Leaves this object's task out of `tasks_left`."""
        if not self.is_client and (task := self.submitter.table.by_id.get(object_id[:TASK_ID_BYTES])) is not None:
            task.is_read_ahead = True

    def tasks_left(self) -> list[TasksLeft]:
        """What this process has submitted and still wants, when its program ends. Under the lock."""
        self.runtime.process_releases()  # A dropped generator ends its task.
        tasks = self.submitter.table.by_id.values()
        state = self.execution.state if self.execution is not None else None
        if not tasks or (state is not None and is_internal_code(state.actor_class)):
            return []
        from ftray.owner.shell.submission.lost_work import tasks_left  # Most programs need not import it.

        left = tasks_left(tasks, self.streams.records, state.started if state else (), bool(self.runtime.detached))
        return [each for each in left if each.origin not in self.functions.internal_names]

    def tick(self) -> bool:
        is_busy = self.execution is not None and self.execution.owned.tick()
        return super().tick() or is_busy

    def on_fork(self) -> None:
        set_core(None)
        if self.execution is not None:
            self.execution.state.forked = True
            self.execution.receiver.reactor.abandon()

    def stop_loop(self) -> None:
        self.progress_holder.close()
        super().stop_loop()
