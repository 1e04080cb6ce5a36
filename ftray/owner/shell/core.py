"""The core of a driver or worker: all of its components, as the public API uses them.

Role: wiring. `Core` builds the lower layers, and passes each event that concerns several components to them in a fixed
order: the effects of the reference table, and the deaths of processes and nodes. `assembly.py` adds the upper layers.
No component refers to `Core`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol, TypeVar

from ftray.base import system
from ftray.base.config import Config
from ftray.base.ids import TASK_ID_BYTES
from ftray.base.pickled_names import stable_name
from ftray.base.wire.messages import GcsEndpoints, PeerHello
from ftray.base.wire.node_messages import NodeRemoved
from ftray.base.wire.owner_messages import OwnersDecided
from ftray.exceptions import LocalRayletDiedError
from ftray.features.durable.caller.keeping import Keepers
from ftray.owner.references.objects import IN_STORE, PENDING
from ftray.owner.references.table import (
    AckReturns,
    AddBorrower,
    BorrowLost,
    Entry,
    Forgot,
    Freed,
    PinAtOwner,
    RemoveBorrower,
    TaskMayReply,
)
from ftray.owner.references.types import AllRegistered, FreedValues, ReviewLineage
from ftray.owner.shell.objects.access import ObjectAccess
from ftray.owner.shell.objects.borrowing import Borrowing
from ftray.owner.shell.objects.repeats import RepeatedArguments
from ftray.owner.shell.rpc.function_table import RELEASE_BYTES, FunctionTable, is_internal_code
from ftray.owner.shell.rpc.gcs_access import GcsAccess
from ftray.owner.shell.rpc.liveness import Liveness
from ftray.owner.shell.rpc.node_losses import log_summary
from ftray.owner.shell.rpc.peers import Peers
from ftray.owner.shell.rpc.raylet_client import LogSink, RayletClient, TraceSink
from ftray.owner.shell.runtime.callbacks import Callbacks
from ftray.owner.shell.runtime.state import Runtime, current, not_initialized
from ftray.owner.shell.runtime.waiting import Waiter

if TYPE_CHECKING:
    from ftray.base.wire.messages import TasksLeft
    from ftray.features.durable.caller.receipts import Receipts
    from ftray.features.durable.caller.recorder import CallRecorder
    from ftray.features.progress.service import ProgressKeeper, ProgressTurns
    from ftray.features.succession.worker.crashed_callers import CrashedCallers
    from ftray.features.succession.worker.escapes import Escapes
    from ftray.features.succession.worker.ownership_transfer import OwnershipTransfer
    from ftray.owner.lineage.reconstruction import Reconstruction
    from ftray.owner.shell.submission.actor_submitter import ActorSubmitter
    from ftray.owner.shell.submission.cancellation import TaskCanceller
    from ftray.owner.shell.submission.garbage import GarbageCollector
    from ftray.owner.shell.submission.lease_requests import LeaseRequests
    from ftray.owner.shell.submission.placement_groups import GroupWatcher
    from ftray.owner.shell.submission.recovery import Recovery
    from ftray.owner.shell.submission.streams import StreamManager
    from ftray.owner.shell.submission.task_manager import TaskManager
    from ftray.owner.shell.submission.task_submitter import TaskSubmitter
    from ftray.owner.shell.submission.trimming import ContainerTrimming
    from ftray.owner.shell.submission.unfinished_tasks import UnfinishedTasks
    from ftray.owner.shell.submission.worker_failures import WorkerFailures
    from ftray.owner.tasks.policy import OwnerPolicy
    from ftray.owner.tasks.records import TaskRecord
    from ftray.worker.execution.state import WorkerView
    from ftray.worker.execution_wiring import Execution

T = TypeVar("T")


class CheckpointHooks(Protocol):
    """The components of `ftray/features/checkpoints`, as the runtime uses them."""

    def key_of(self, task: TaskRecord) -> tuple[str, bytes] | None: ...

    def close(self, is_finished: bool) -> None: ...


class Core:
    """The runtime state of one driver or worker. `worker_id` identifies it in the cluster."""

    is_client = False
    """Whether a proxy on the cluster owns this program's objects (`ftray/operations/client`)."""
    round_trip_us = 0.0
    """The time of a round trip to that proxy."""
    functions_type: type[FunctionTable] = FunctionTable
    task_manager: TaskManager
    submitter: TaskSubmitter
    actors: ActorSubmitter
    streams: StreamManager
    reconstruction: Reconstruction
    recovery: Recovery
    policy: OwnerPolicy
    groups: GroupWatcher
    canceller: TaskCanceller
    leases: LeaseRequests
    failures: WorkerFailures
    unfinished_tasks: UnfinishedTasks
    escapes: Escapes
    receipts: Receipts
    garbage: GarbageCollector
    trimming: ContainerTrimming
    progress_keeper: ProgressKeeper
    progress_turns: ProgressTurns
    ownership_transfer: Callable[[], OwnershipTransfer]

    def __init__(
        self,
        runtime: Runtime,
        gcs: GcsAccess,
        objects_type: type[ObjectAccess] = ObjectAccess,
        log_sink: LogSink = None,
        trace_sink: TraceSink = None,
    ) -> None:
        self.runtime = runtime
        runtime.hooks = self
        self.execution: Execution | None = None
        self.checkpoints: CheckpointHooks | None = None
        self.on_actor_call: Callable[..., Callable[[Any], None] | None] | None = None
        """The hook for actor calls that may write. It is set once a checkpointed task or its subtask has run here."""
        self.shows_progress = False
        """Whether `get` and `wait` show progress bars by default."""
        self.gcs = gcs
        self.callbacks = Callbacks(runtime)
        self.raylet = RayletClient(runtime, self.fail_all, log_sink, trace_sink)
        self.liveness = Liveness(runtime, self.raylet, gcs, self._on_process_dead)
        self.peers = Peers(runtime, self.liveness)
        self.functions = self.functions_type(runtime, gcs, self.peers)
        block_in_task = None if runtime.is_driver else self._block_in_task
        self.objects = objects_type(runtime, self.raylet, gcs, self.peers, self.callbacks, block_in_task)
        self.arguments = RepeatedArguments(self.objects)
        self.borrowing = Borrowing(runtime, self.peers, self.objects)
        self.keepers = Keepers(runtime, gcs, self.peers, self._on_review)
        self.raylet.router.register(NodeRemoved, self._on_node_dead)
        self.raylet.router.register(OwnersDecided, self._on_owners_decided)
        self._undecided: dict[bytes, set[bytes]] = {}
        """By dead node: its processes, which may yet get successors."""
        self._freed_callbacks: dict[bytes, list[Callable[[bytes], object]]] = {}
        self.raylet.router.register(GcsEndpoints, lambda message: gcs.set_endpoints(message.endpoints))
        self.adopt_config(runtime.config)

    @property
    def worker_state(self) -> WorkerView | None:
        """None in a driver."""
        return None if self.execution is None else self.execution.state

    def callers(self) -> CrashedCallers | None:
        """None in a driver."""
        return None if self.execution is None else self.execution.callers

    def _block_in_task(self, waiter: Waiter, timeout_s: float | None, object_ids: Iterable[bytes] | None) -> bool:
        assert self.execution is not None
        return self.execution.cpu.block(waiter, timeout_s, object_ids)

    def _on_review(self, owner: PeerHello, object_ids: list[bytes]) -> None:
        if self.outbox is not None:
            self.outbox.on_review(owner, object_ids)

    @property
    def outbox(self) -> CallRecorder | None:
        """The record of its calls, if this process hosts a durable actor."""
        return self.receipts.outbox

    def adopt_config(self, config: Config) -> None:
        """Applies the session's settings, which a driver receives when it registers."""
        self.runtime.config = config
        if config.record_call_sites and self.objects.sites is None:
            self.objects.sites = {}

    # --- entry points -----------------------------------------------------------------------------------------------

    def ask_node(self, what: str, arguments: dict[str, Any]) -> Any:
        """Answers a CLI query in a session that has no node."""
        raise LocalRayletDiedError("this session has no node")

    def on_cluster(self, function: Callable[..., T], *arguments: object) -> T:
        """Calls one of ftray's functions in the process that owns this program's objects, which is this one unless it
        is a client. Not under the lock."""
        return function(*arguments)

    def when_freed(self, object_id: bytes, callback: Callable[[bytes], object]) -> bool:
        """Calls `callback(object_id)` in a callback thread once nothing holds an object that this process owns. Returns
        False, and never calls, for any other object. Not under the lock."""
        self.callbacks.prepare()
        with self.runtime.lock:
            entry = self.runtime.entries.get(object_id)
            if entry is None or entry.owner is not None:
                return False
            self._freed_callbacks.setdefault(object_id, []).append(callback)
            return True

    def run_effects(self) -> None:
        table = self.runtime.table
        while table.effects:
            for effect in table.take_effects():
                if isinstance(effect, FreedValues):
                    self._on_values_freed(effect.entries)
                elif isinstance(effect, Freed):
                    self._on_freed(effect.object_id, effect.entry)
                elif isinstance(effect, Forgot):
                    self.objects.forgot(effect.object_id, effect.entry)
                    self.policy.on_freed(effect.object_id)
                    self.runtime.features.on_object_forgotten(effect.object_id)
                    if effect.object_id in self.actors.handles:
                        self.actors.on_handle_freed(effect.object_id)
                elif isinstance(effect, ReviewLineage):
                    if to_copy := self.reconstruction.references.review(effect.object_id):
                        self.objects.copies.add_spares(to_copy, lambda: None)
                elif isinstance(effect, AddBorrower):
                    self.borrowing.add_borrower(effect.owner, effect.owner_endpoint, effect.object_ids)
                elif isinstance(effect, RemoveBorrower):
                    self.borrowing.remove_borrower(effect.owner, effect.owner_endpoint, effect.object_ids)
                elif isinstance(effect, PinAtOwner):
                    self.borrowing.pin_at_owner(effect.owner, effect.owner_endpoint, effect.object_ids)
                elif isinstance(effect, BorrowLost):
                    self.objects.borrow_lost(effect.object_id, effect.entry)
                elif isinstance(effect, AckReturns):
                    self.borrowing.ack_returns(effect.token)
                elif isinstance(effect, AllRegistered):
                    self.runtime.reactor.call_later(0, effect.then)
                elif isinstance(effect, TaskMayReply) and self.execution is not None:
                    self.execution.replies.on_registered(effect.token)
        if self.runtime.features.watches_all:
            self.runtime.features.on_effects_run()

    def _on_values_freed(self, entries: dict[bytes, Entry]) -> None:
        """Most small values concern no component, which is much cheaper to find out for many at once."""
        objects = self.objects
        ids = entries.keys()
        if (
            self.runtime.features.watch_any(ids)
            or objects.sites
            or objects.irreplaceable
            or self._freed_callbacks
            or (self.reconstruction.moved and not ids.isdisjoint(self.reconstruction.moved))
            or (self.actors.handles and not ids.isdisjoint(self.actors.handles))
            or (objects.cache.watched and not ids.isdisjoint(objects.cache.watched.keys()))
        ):
            for object_id, entry in entries.items():
                self._on_freed(object_id, entry)
        elif objects.uses.tasks:
            objects.uses.on_freed(ids)

    def _on_freed(self, object_id: bytes, entry: Entry) -> None:
        if entry.waiters:
            self.borrowing.on_freed_while_awaited(object_id, entry)
        self.objects.freed(object_id, entry)
        self.policy.on_freed(object_id)
        if self.objects.uses.tasks:
            self.objects.uses.on_freed((object_id,))
        if any(self.runtime.features.interests):
            self.runtime.features.on_object_freed(object_id)
        if entry.state is IN_STORE:
            self.recovery.on_freed(object_id, entry.value)
        elif entry.task is not None:
            self.streams.on_freed(object_id, entry.task)
        elif (moved := self.reconstruction.moved) and object_id in moved:  # it was lost, and is not stored again
            self.recovery.on_freed(object_id, None)
        if self._freed_callbacks:
            for callback in self._freed_callbacks.pop(object_id, ()):
                self.callbacks.submit(partial(callback, object_id))
        if object_id in self.actors.handles:
            self.actors.on_handle_freed(object_id)

    def drop_views(self) -> None:
        self.objects.drop_views()

    def awaits_finalisers(self) -> bool:
        return bool(self.objects.pins) or self.functions.held.size_bytes >= RELEASE_BYTES

    def send_demands(self) -> None:
        if self.submitter.dispatcher.lagging:
            self.leases.send()

    def tick(self) -> bool:
        if self.functions.held.dropped:
            self.functions.release_unused()
        self.garbage.tick()
        self.trimming.tick()
        busy = self.execution is not None and self.execution.owned.tick()
        busy = self.submitter.tick() or busy
        self.task_manager.costs.tick()
        return busy

    def on_fork(self) -> None:
        set_core(None)
        if self.execution is not None:
            self.execution.state.forked = True
            self.execution.receiver.reactor.abandon()

    # --- failures -----------------------------------------------------------------------------------------------------

    def _on_process_dead(self, worker_id: bytes, endpoint: str, why: str) -> None:
        dialled = self.peers.close_dead(worker_id, why)
        self.runtime.table.process_died(worker_id)
        self.runtime.features.on_process_dead(worker_id)
        self.objects.cache.on_process_dead(worker_id)
        self.objects.owner_died(worker_id, endpoint or dialled, why)

    def _on_node_dead(self, message: NodeRemoved) -> None:
        node_id = message.node_id
        why = message.why
        self.objects.copies.nodes = 0
        self.policy.on_node_dead(node_id)
        processes = self.peers.processes_on(node_id) | self.liveness.processes_on(node_id)
        objects = self.recovery.on_node_dead(node_id, why)
        self.failures.fatal.on_node_dead(message)
        self.failures.on_node_dead(node_id, why)
        lost = self.failures.interrupted.pop(node_id, 0), objects, self.actors.on_node_dead(node_id, why)
        self.task_manager.costs.saw_loss |= any(lost) or not message.routine
        log_summary(node_id, why, *lost, warn=self.runtime.is_driver and (any(lost) or not message.routine))
        if self.execution is not None:
            self.execution.receiver.on_node_dead(node_id, why)
        self._undecided.setdefault(node_id, set()).update(processes)
        self.runtime.flush()

    def _on_owners_decided(self, message: OwnersDecided) -> None:
        processes = self._undecided.pop(message.node_id, set())
        self.liveness.on_node_dead(message.node_id, message.why, processes, message.successors)
        for worker_id in sorted(processes & message.successors.keys()):
            self.peers.drop_links(worker_id, message.node_id, message.why)
        self.runtime.flush()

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

    def stop_loop(self) -> None:
        """Ends the service loop and the callback threads, and closes all links."""
        self.progress_keeper.close()
        self.callbacks.close()
        self.runtime.stop_loop()
        self.objects.cache.values.clear()  # A leftover reference keeps this core alive.

    def fail_all(self, error: Exception) -> None:
        """Fails every pending object with `error`, on node death or shutdown. Under the lock."""
        self.runtime.closed = True
        self.runtime.close_reason = str(error).removesuffix(f"\n{LocalRayletDiedError.says}")  # Each error adds it.
        self.raylet.fail_all(error)
        self.objects.copies.close()
        if self.objects.arena is not None:
            self.objects.arena.leave()
        # Newest first: else a failed argument would give another error to what depends on it, as to an actor's calls.
        for object_id, entry in reversed(list(self.runtime.entries.items())):
            if entry.state is PENDING:
                self.runtime.states.fail(object_id, entry, error)
        if self.runtime.is_driver:
            # Last, since its reads then find no record, which would fail objects as if an actor or group had ended.
            self.gcs.close()


class _Process:
    def __init__(self) -> None:
        self.core: Core | None = None


process = system.process_local(_Process)


def set_core(core: Core | None) -> None:
    process.core = core
    current.runtime = core.runtime if core is not None else None


@stable_name
def get_core() -> Core:
    """This process's core. Raises NotInitializedError."""
    core = process.core
    if core is None:
        raise not_initialized()
    return core


def core_or_none() -> Core | None:
    return process.core
