"""Task submission: from a call to a frame on a worker's channel, and from the reply to a value.

Role: shell around `ownership/dispatch.py`. A task without dependencies is encoded at submission. Any other is encoded
once its dependencies are ready, with small values inline.

Output is batched, never delayed: the first task on an idle channel is sent at once, later ones at 8 KB, and the rest
with the first reply, the next blocking call or the next tick, whichever comes first.

Rejected: a flush per task (a 5 us system call each); waking the loop to flush (it would compete for the GIL with the
submitting thread).
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING, Any

from ftray.exceptions import DeathCause, FtrayError, TaskUnschedulableError, WorkerCrashedError
from ftray.ids import RETURN_INDEX, group_of_resource, return_ids, short
from ftray.ownership.backups import Backups
from ftray.ownership.dispatch import ClassQueue, Lease, TaskDispatcher
from ftray.ownership.objects import FAILED, IN_STORE, PENDING, location_of
from ftray.ownership.references import Entry
from ftray.ownership.retries import Retries, is_retriable
from ftray.ownership.tasks import TaskRecord
from ftray.serialization.errors import error_payload
from ftray.wire import values as kinds
from ftray.wire.frames import PREFIX
from ftray.wire.handshake import ROLE_TASK
from ftray.wire.messages import (
    AskDeathCause,
    Dependency,
    KillWorker,
    LeaseDemand,
    LeaseGranted,
    LeaseInfeasible,
    Message,
    PushActorTask,
    PushTask,
    ReturnLeases,
    TaskDone,
    TaskFailed,
    TaskReturns,
    TasksReturned,
    TaskYield,
    Value,
    decode,
    encode,
)
from ftray.wire.node_messages import AvoidNode
from ftray.wire.reactor import Link
from ftray.wire.store_messages import Whereabouts
from ftray.worker.objects.borrowing import value_of
from ftray.worker.objects.call_sites import note_site
from ftray.worker.submission.oom_retries import OomRetries

if TYPE_CHECKING:
    from ftray.worker.core import Core

log = logging.getLogger("ftray.worker")

INDEX0 = RETURN_INDEX[0]
FLUSH_BYTES = 8192
NEAR_BYTES = 1 << 20
"""Remote arguments smaller than this do not affect where a task runs."""


def _fits_its_group(cls: ClassQueue) -> bool:
    """Whether a class needs only placement group resources, which were checked at the call. If no node seems to have
    them, the resource reports are stale."""
    return bool(cls.group) and all(map(group_of_resource, cls.resources))


class Awaited(str):
    """Why a class is infeasible, if its tasks wait for the replacement of a lost node."""


class DependencyWaiter:
    """Counts down a task's dependencies. A failed one ends the wait."""

    __slots__ = ("core", "task")

    def __init__(self, core: Core, task: TaskRecord) -> None:
        self.core = core
        self.task = task

    def ready(self, object_id: bytes, entry: Entry) -> None:
        task = self.task
        task.deps_left -= 1
        if task.deps_left == 0:
            self.core.submitter.dependencies_ready(task)
        elif task.deps_left > 0 and entry.state is FAILED:
            self.core.submitter.dependencies_ready(task)
            task.deps_left = -1  # ignore the rest


class Submitter:
    """Manages leases, pushes tasks and handles their replies. Methods run under the core's lock unless noted."""

    def __init__(self, core: Core) -> None:
        self.core = core
        config = core.runtime.config
        self.dispatcher = TaskDispatcher(
            config.lease_want_max, config.pipeline_depth_max, config.pipeline_work_ms * 1000.0,
            config.recall_after_ms * 1000.0,
        )  # fmt: skip
        self.channels: dict[bytes, Link] = {}
        """Worker -> open task channel, reused across leases."""
        self.linger_ticks = max(1, config.lease_linger_ms // config.recall_after_ms)
        self.unfinished: dict[bytes, TaskRecord] = {}
        """Tasks that wait for dependencies."""
        self.infeasible_classes: dict[int, str] = {}
        self.oom = OomRetries(core)
        self.backups = Backups(self.dispatcher, self.unfinished, core.outcomes.yields)
        self.retries = Retries(self.dispatcher, lambda: core.runtime.config.node_avoid_ms > 0)
        self._watched = self.retries.nodes.watched
        self.parked: dict[bytes, tuple[TaskRecord, str]] = {}
        """Tasks between two attempts, and what they wait for."""
        self.interrupted: Counter[bytes] = Counter()
        """By node, the tasks that its loss has interrupted."""

    # --- submission --------------------------------------------------------------------------------------------------

    def submit(self, task: TaskRecord, payload: bytes) -> None:
        """Adds the returns (one local reference each) and sends or queues the task. Not under the lock."""
        core = self.core
        if core.runtime.inside():
            core.runtime.check_entry()
        entries = core.runtime.entries
        task_id = task.task_id
        if not task.deps:
            function = task.function
            header = encode(
                PushTask(
                    task_id,
                    function.function_id,
                    task.num_returns,
                    0,
                    len(payload),
                    (),
                    function.given,
                    task.ahead_max,
                    function.max_calls,
                    0,
                    function.place,
                )
            )
            task.frame = PREFIX.pack(len(header), len(payload)) + header + payload
        with core.runtime.lock:
            if core.runtime.released:
                core.runtime.process_releases()
            if core.runtime.closed:
                raise FtrayError(f"this session is over: {core.runtime.close_reason}")
            if task.num_returns == 1:
                entries[task_id + INDEX0] = Entry(None, "", 1)
            elif task.num_returns < 0:
                core.streams.open(task)
            else:
                core.runtime.table.add_returns(return_ids(task_id, task.num_returns))
            if task.holds:
                core.runtime.table.add_submitted(task.holds)
            if not core.runtime.ticking:
                core.runtime.tick_soon()
            if core.objects.sites is not None:
                note_site(core.objects.sites, task_id + INDEX0)
            if task.deps and self.waits(task, payload):
                core.runtime.flush()
                return
            dispatcher = self.dispatcher
            if task.deps and core.reconstruction.enabled:
                self._move_near(task)
            dispatcher.enqueue(task)
            if dispatcher.pushes:
                self.push()
            if dispatcher.demands:
                if task.cls is not None and task.cls.class_id in self.infeasible_classes:
                    self._infeasible_again(task.cls, core.runtime.config.infeasible_timeout_ms)
                self.say_demands()

    def waits(self, task: TaskRecord, payload: bytes) -> bool:
        """Makes a task wait for its pending dependencies. True if there are any, or one has failed."""
        core = self.core
        task.args = payload
        if core.reconstruction.stranded:
            core.recovery.on_arguments_needed(task)
        waiter = DependencyWaiter(core, task)
        task.deps_left, failed = core.objects.hang_all([object_id for _, object_id in task.deps], waiter)
        if task.deps_left:
            self.unfinished[task.task_id] = task
            return True
        if failed is not None:
            self.core.outcomes.fail(task, failed.value)
            return True
        return False

    def dependencies_ready(self, task: TaskRecord) -> None:
        """The last dependency is ready, or one has failed."""
        if task.cancelled:
            return
        self.unfinished.pop(task.task_id, None)
        for _, object_id in task.deps:
            entry = self.core.runtime.entries.get(object_id)
            if entry is not None and entry.state is FAILED:
                if task.actor is not None:
                    self.core.actors.drop_call(task)
                self.core.outcomes.fail(task, entry.value)
                return
        if task.actor is not None:
            task.actor.ready(task)
            self.core.actors.pump(task.actor)
            return
        if self.core.reconstruction.enabled:
            if self.lacks(task) and self.waits(task, task.args):
                return
            self._move_near(task)
        self.dispatcher.enqueue(task)
        self.push()
        self.say_demands()

    def _move_near(self, task: TaskRecord) -> None:
        """Prefers the node that holds most of a task's large arguments, by size."""
        at: dict[bytes, int] = {}
        for _, object_id in task.deps:
            if (location := location_of(self.core.runtime.entries[object_id])) is not None:
                at[location.node_id] = at.get(location.node_id, 0) + location.size
        if at:
            node_id = max(at, key=at.__getitem__)
            if node_id != self.core.runtime.node_id and at[node_id] >= NEAR_BYTES:
                task.cls = self.dispatcher.near(task.cls, node_id)

    def frame(self, task: TaskRecord) -> bytes:
        """The push frame of a task whose dependencies are ready. Small values are inlined."""
        if task.frame and task.attempt == 0:
            return task.frame
        task.pushed = True
        if task.frame:
            header_len, _ = PREFIX.unpack_from(task.frame)
            message: Any = decode(task.frame[8 : 8 + header_len])
            message.attempt, message.kept = task.attempt, self.core.streams.kept(task)
            header = encode(message)
            payload = task.frame[8 + header_len :]
            return PREFIX.pack(len(header), len(payload)) + header + payload
        deps: list[Dependency] = []
        parts = [task.args]
        core = self.core
        for position, object_id in task.deps:
            entry = core.runtime.entries[object_id]
            value, data = value_of(entry)
            if value.kind == kinds.INLINE and b"ftray" not in data:
                # It contains no references, so the worker need not know its owner.
                deps.append(Dependency(position, object_id, b"", "", value))
            else:
                owner, endpoint = entry.owner or core.runtime.worker_id, entry.owner_endpoint or core.runtime.endpoint
                deps.append(Dependency(position, object_id, owner, endpoint, value))
            if data:
                parts.append(data)
        payload = b"".join(parts)
        if len(payload) > core.runtime.config.frame_bytes_max:
            deps, payload = self._too_much(task, len(payload))
        kept = core.streams.kept(task) if task.attempt else 0
        if task.actor is not None:
            header = encode(
                PushActorTask(
                    task.task_id, task.actor.actor_id, task.method, task.num_returns, task.attempt, len(task.args),
                    tuple(deps), task.group, task.ahead_max, task.function.given, kept,
                )
            )  # fmt: skip
        else:
            header = encode(
                PushTask(
                    task.task_id, task.function.function_id, task.num_returns, task.attempt, len(task.args),
                    tuple(deps), task.function.given, task.ahead_max, task.function.max_calls, kept,
                    task.function.place,
                )
            )  # fmt: skip
        return PREFIX.pack(len(header), len(payload)) + header + payload

    def _too_much(self, task: TaskRecord, size: int) -> tuple[list[Dependency], bytes]:
        """Replaces arguments that exceed the message limit with an error for the worker to raise."""
        error = error_payload(
            ValueError(
                f"the small arguments of {task.function.name} have {size:,} bytes in all, more than a message may have "
                f"(frame_bytes_max is {self.core.runtime.config.frame_bytes_max:,}): pass a list of their "
                "references, and get "
                "them in the task"
            )
        )
        return [Dependency(0, b"", b"", "", Value(kinds.ERROR, len(error)))], task.args + error

    def push(self) -> None:
        """Sends what the dispatcher decided."""
        core = self.core
        dirty = core.runtime.reactor.dirty
        pushes = self.dispatcher.pushes
        several = core.reconstruction.enabled
        while pushes:
            batch = pushes[:]
            pushes.clear()
            for lease, task in batch:
                if several and task.deps and not task.cancelled and self.lacks(task):
                    self._wait_again(lease, task)
                    continue
                if task.original is not None and (
                    lease.inflight.get(task.task_id) is not task or not self.backups.on_push(lease, task)
                ):
                    self.dispatcher.take_back(lease, task)
                    continue
                link = lease.link
                if link is None:
                    link = self._open(lease)
                elif link.closed:
                    continue
                out = link.out
                out += task.frame if task.attempt == 0 and task.frame else self.frame(task)
                if len(lease.inflight) == 1 or len(out) > FLUSH_BYTES:
                    link.flush()
                elif not link.dirty:
                    link.dirty = True
                    dirty.append(link)

    def lacks(self, task: TaskRecord) -> bool:
        """Whether an argument was lost after it had been ready."""
        if self.core.reconstruction.stranded:
            self.core.recovery.on_arguments_needed(task)
        entries = self.core.runtime.entries
        return any(entries[object_id].state is PENDING for _, object_id in task.deps)

    def _wait_again(self, lease: Lease, task: TaskRecord) -> None:
        """Takes a task back until its arguments are reconstructed."""
        dispatcher = self.dispatcher
        if dispatcher.take_back(lease, task) and not self.waits(task, task.args):
            dispatcher.enqueue(task)

    def _open(self, lease: Lease) -> Link:
        link = self.channels.get(lease.worker_id)
        if link is None or link.closed:
            link = self.core.liveness.dial(lease.worker_id, lease.endpoint, ROLE_TASK, self)
            link.send(self.core.peers.hello())
            self.channels[lease.worker_id] = link
        lease.link = link
        link.tag = lease
        return link

    def say_demands(self) -> None:
        """Sends changed demands and returned leases to the raylet, at once."""
        dispatcher = self.dispatcher
        raylet = self.core.raylet
        if dispatcher.lagging:
            dispatcher.demands.update(dispatcher.lagging)
            dispatcher.lagging.clear()
        if dispatcher.demands:
            self.core.groups.end_queued()
            for cls in dispatcher.demands.values():
                cls.said = cls.want
                raylet.send(
                    LeaseDemand(
                        cls.class_id, cls.want, None if cls.declared else cls.resources, cls.name,
                        "" if cls.declared else cls.environment, cls.retriable, cls.prefer, cls.spread,
                        self._next_arguments(cls) if cls.queue and self.core.reconstruction.enabled else {},
                        None if cls.declared else cls.where, False, cls.failed_on, cls.excluded,
                    )
                )  # fmt: skip
                cls.declared = True
            dispatcher.demands.clear()
        if dispatcher.returns:  # after the lower demand, or the returned leases would be granted again
            raylet.send(ReturnLeases(tuple(dispatcher.returns)))
            dispatcher.returns.clear()
        if len(dispatcher.by_id) > dispatcher.classes_max:
            for class_id in dispatcher.forget_idle():
                self.infeasible_classes.pop(class_id, None)
                raylet.send(LeaseDemand(class_id, 0, last=True))
        if raylet.link is not None and raylet.link.dirty:
            raylet.link.flush()

    def _next_arguments(self, cls: ClassQueue) -> dict[bytes, Whereabouts]:
        """The stored arguments of the task that gets the next lease, if they are worth prefetching."""
        found = {}
        for _, object_id in cls.queue[0].deps:
            entry = self.core.runtime.entries[object_id]
            if entry.state is IN_STORE:
                found[object_id] = self.core.objects.whereabouts(entry)
        return found if sum(each.size for each in found.values()) >= NEAR_BYTES else {}

    # --- from the raylet ---------------------------------------------------------------------------------------------

    def granted(self, message: LeaseGranted) -> None:
        dispatcher = self.dispatcher
        cls = dispatcher.by_id.get(message.class_id)
        if cls is None:
            self.core.raylet.send(ReturnLeases((message.lease_id,)))
            return
        self.infeasible_classes.pop(message.class_id, None)
        lease = Lease(message.lease_id, cls, message.worker_id, message.endpoint, message.node_id, message.pid)
        dispatcher.grant(message.class_id, lease, message.once)
        self.after()
        self.core.runtime.tick_soon()

    def reclaim(self, lease_id: int) -> None:
        self.dispatcher.reclaim(lease_id)
        self.after()

    def after(self) -> None:
        """Carries out everything that the dispatcher has decided."""
        dispatcher = self.dispatcher
        if dispatcher.ended:
            ended, dispatcher.ended = dispatcher.ended, []
            for task in ended:
                if task.original is None:
                    self.core.outcomes.fail(task, self.core.canceller.error(task))
                elif (original := self.backups.lose(task)) is not None:
                    self.retries.requeue_unstarted([original])
        self.push()
        while self.backups.cancels:
            self.core.canceller.cancel_run(*self.backups.cancels.pop(), stale=True)
        if dispatcher.recalls:
            for lease, task_ids in dispatcher.recalls:
                self.core.peers.recall(lease.worker_id, lease.endpoint, task_ids)
            dispatcher.recalls.clear()
        if dispatcher.demands or dispatcher.returns:
            self.say_demands()

    def infeasible(self, message: LeaseInfeasible) -> None:
        """No node can run this class: warns now, and fails its tasks if that persists."""
        cls = self.dispatcher.by_id.get(message.class_id)
        if cls is None:
            return
        if cls.speculative:
            for backup in self.dispatcher.withdraw(cls.class_id):
                self.backups.lose(backup)
            self.after()
            return
        if not message.missing:
            self.infeasible_classes.pop(message.class_id, None)
            return
        if _fits_its_group(cls) or not self.core.groups.is_there(cls):
            self.infeasible_classes[message.class_id] = "its placement group is not there yet"
            return
        if message.waits:
            if message.missing not in self.infeasible_classes.values():
                log.warning("%s %s", cls.name, message.missing)
            self.infeasible_classes[message.class_id] = Awaited(message.missing)
            return
        if message.class_id not in self.infeasible_classes and not message.never:
            log.warning(
                "%s cannot be scheduled: %s. It fails in %.1f s unless a node that fits joins.",
                cls.name, message.missing, self.core.runtime.config.infeasible_timeout_ms / 1000.0,
            )  # fmt: skip
        self.infeasible_classes[message.class_id] = message.missing
        self._infeasible_again(cls, 0 if message.never else self.core.runtime.config.infeasible_timeout_ms)

    def _infeasible_again(self, cls: ClassQueue, after_ms: float) -> None:
        missing = self.infeasible_classes[cls.class_id]
        if _fits_its_group(cls) or isinstance(missing, Awaited):
            return

        def fail() -> None:
            if self.infeasible_classes.get(cls.class_id) is not missing or cls.leases:
                return  # a suitable node has joined
            if not self.core.groups.is_there(cls):
                return  # it has lost bundles, which will be rescheduled
            from ftray.gcs.state.lost_resources import never_fitted  # few programs need it

            why = never_fitted(missing, after_ms) if after_ms and not cls.group else missing
            for task in self.dispatcher.withdraw(cls.class_id):
                error = TaskUnschedulableError(f"{task.function.name} cannot be scheduled: {why}")
                self.core.outcomes.fail(task, error)
            self.after()

        self.core.runtime.reactor.call_later(after_ms, fail)

    def group_is_there(self, cls: ClassQueue) -> None:
        """All bundles of a placement group are placed: a class that is infeasible now will stay so."""
        if _fits_its_group(cls):
            self.infeasible_classes.pop(cls.class_id, None)
        elif cls.class_id in self.infeasible_classes:
            self.infeasible_classes[cls.class_id] = "no bundle of its placement group has what it needs"
            self._infeasible_again(cls, self.core.runtime.config.infeasible_timeout_ms)

    def tick(self) -> bool:
        """Housekeeping; True while there is more to do."""
        busy = self.dispatcher.tick(self.linger_ticks)
        while self.dispatcher.stragglers:
            self.backups.on_straggler(*self.dispatcher.stragglers.pop())
        if self._watched:
            busy |= self._tick_node_failures()
        if self.core.executor is not None:
            busy |= self.core.executor.replies.owning.look()
        self.after()
        if self.dispatcher.lagging:
            self.say_demands()
        return busy or bool(self.unfinished)

    def _tick_node_failures(self) -> bool:
        core, nodes = self.core, self.retries.nodes
        nodes.tick(core.runtime.reactor.now_ms())
        while nodes.reports:
            node_id, reason = nodes.reports.pop()
            log.warning(
                "node %s is avoided for %g s: %s", short(node_id), core.runtime.config.node_avoid_ms / 1000, reason
            )
            core.raylet.send(AvoidNode(node_id, reason))
        return nodes.paused

    def unpark(self, task: TaskRecord) -> bool:
        """Takes a task out of `parked`. False if it is not there, as after its cancellation."""
        found = self.parked.get(task.task_id)
        if found is None or found[0] is not task:
            return False
        del self.parked[task.task_id]
        return True

    def abandon(self, task: TaskRecord) -> None:
        """Stops a task without resolving its results."""
        if not self.unpark(task):
            self.backups.abandon(task)

    def describe_worker(self, lease: Lease) -> str:
        suspect = lease.node_id in self.core.reconstruction.suspects
        return f"worker pid {lease.pid}" + (f" of node {short(lease.node_id)}, which is unreachable" if suspect else "")

    def leave(self) -> None:
        """Returns idle leases before this process exits, so that their workers are not killed with it."""
        for lease in list(self.dispatcher.leases.values()):
            if not lease.inflight:
                self.dispatcher.give_back(lease)
        self.say_demands()

    # --- replies -----------------------------------------------------------------------------------------------------

    def on_message(self, link: Link, message: Message, payload: bytes | bytearray) -> None:
        lease: Lease = link.tag
        kind = type(message)
        if kind is TaskDone:
            dispatcher = self.dispatcher
            task_id = message.task_id  # type: ignore[attr-defined]
            task = dispatcher.done(lease, task_id, message.work_us)  # type: ignore[attr-defined]
            if task is not None and (task.original is not None or self._watched):
                task = self._on_returned(lease, task)
            if task is not None:
                if task.cancelled:
                    self.core.canceller.discard(task)
                    self.after()
                    return
                self.core.outcomes.done(task, payload)
            if dispatcher.pushes or dispatcher.returns or self.backups.cancels:
                self.after()
        elif isinstance(message, TaskYield):
            task = lease.inflight.get(message.task_id)
            if task is not None and task.original is not None:
                replay = task.rerun and task.num_returns < 0  # wins with its first item, since none counts yet
                if task.cancelled or (not replay and message.index < self.core.streams.kept(task)):
                    self.core.outcomes.replayed(lease, task, message, payload)
                    return
                task = self.backups.win(task)  # the next tick cancels the others
            self.core.outcomes.yielded(task, message, payload, lease.worker_id, lease.endpoint)
        elif isinstance(message, TaskReturns):
            if message.exits:
                self.channels.pop(lease.worker_id, None)
                task = self.dispatcher.leaving(lease, message.task_id)
            else:
                task = self.dispatcher.done(lease, message.task_id, message.work_us)
            if task is not None and (task.original is not None or self._watched):
                task = self._on_returned(lease, task, message)
            if task is not None:
                self.core.outcomes.finish(task, message, payload, lease.worker_id, lease.endpoint)
            self.after()
        elif isinstance(message, TaskFailed):
            if message.exits:
                self.channels.pop(lease.worker_id, None)
                task = self.dispatcher.leaving(lease, message.task_id)
            elif message.absent:
                task = None
            else:
                # Quick failures on a broken node must not make the function look short, or it would get whole batches.
                task = self.dispatcher.done(lease, message.task_id, -1 if self.retries.has_peers else message.work_us)
            if message.cancelled:
                self.core.canceller.answered(lease, message.task_id)
            if task is not None:
                self._on_raised(lease, task, message, payload)
            self.after()
        elif isinstance(message, TasksReturned):
            if message.owns:
                self.dispatcher.owns(lease)
            for object_id in message.lost:  # a borrower does not know yet
                entry = self.core.runtime.entries.get(object_id)
                if entry is not None and entry.owner is not None and entry.state is IN_STORE:
                    self.core.objects.report_unreadable(object_id, entry, "a worker could not read it")
            self.dispatcher.handed_back(lease, message.task_ids, message.blocked)
            self.after()
        else:
            self.core.runtime.reactor.drop(link, f"a worker answered with an unexpected {kind.__name__}")

    def _on_returned(self, lease: Lease, attempt: TaskRecord, message: TaskReturns | None = None) -> TaskRecord | None:
        """Returns the task if this attempt's result counts."""
        task = attempt if attempt.original is None else self.backups.win(attempt)
        if task is None:
            self.core.outcomes.discard(lease, attempt, message)
        else:
            self.retries.nodes.on_success(task, lease.node_id)
        return task

    def _on_ended(self, lease: Lease, attempt: TaskRecord, final: bool = False) -> TaskRecord | None:
        """An attempt has ended without a result. Returns the task unless another attempt runs or has won."""
        task = attempt if attempt.original is None else self.backups.lose(attempt, final)
        if task is None:
            self.core.outcomes.discard(lease, attempt)
        return task

    def _on_raised(self, lease: Lease, attempt: TaskRecord, message: TaskFailed, payload: bytes | bytearray) -> None:
        task = self._on_ended(lease, attempt, final=not is_retriable(attempt, message))
        if task is not None:
            task.cancelled = task.cancelled or message.cancelled
            if not self.retries.on_exception(lease, task, message, self.core.runtime.reactor.now_ms()):
                self.core.outcomes.fail(task, bytes(payload))

    # --- deaths ------------------------------------------------------------------------------------------------------

    def on_closed(self, link: Link, reason: str) -> None:
        lease = link.tag
        if isinstance(lease, Lease):
            if link.handshake is not None:
                lease.ending = True  # it died before receiving anything: no task is blamed or spends a retry
            self._lease_lost(lease, reason)
        if link.error is not None:
            log.error("a worker refused the task channel: %s", link.error)

    def cut_off(self, lease_id: int, why: str) -> None:
        """Gives up a lease because of a lost node, whatever the state of its channel."""
        lease = self.dispatcher.leases.get(lease_id)
        if lease is None:
            return
        lease.node_lost = True
        if lease.link is not None and not lease.link.closed:
            self.core.runtime.reactor.drop(lease.link, why)
        else:
            self._lease_lost(lease, why)

    def on_suspects(self, suspects: frozenset[bytes]) -> None:
        """The cluster has other nodes, and these are suspect."""
        self.retries.has_peers = True
        self.core.recovery.enable()
        self.backups.on_suspects(suspects)
        if self.core.recovery.on_suspects(suspects):
            self._wait_for_lost()
        self.after()
        self.core.runtime.flush()

    def node_gone(self, node_id: bytes, why: str) -> None:
        """Treats all workers of a node as dead, even those whose channels are still open."""
        reactor = self.core.runtime.reactor
        leases = [lease for lease in self.dispatcher.leases.values() if lease.node_id == node_id]
        for lease in leases:
            self.dispatcher.close(lease)  # first: no retry may go to another worker of this node
        for lease in leases:
            self.cut_off(lease.lease_id, why)
        for link in list(self.channels.values()):
            if isinstance(link.tag, Lease) and link.tag.node_id == node_id:
                reactor.drop(link, why)
        self.backups.on_suspects(self.core.reconstruction.suspects)
        if self.core.reconstruction.enabled:
            self._wait_for_lost()
        self.after()

    def _wait_for_lost(self) -> None:
        """Makes tasks wait for arguments lost with a node. Otherwise each would discover the loss in a worker that
        reconstruction could use."""
        for task in self.unfinished.values():
            self.core.recovery.on_arguments_needed(task)
        tasks = self.dispatcher.take_out(lambda task: bool(task.deps) and self.lacks(task))
        for task in tasks:
            if not task.cancelled and not self.waits(task, task.args):
                self.dispatcher.enqueue(task)

    def _lease_lost(self, lease: Lease, reason: str) -> None:
        """The worker died: its tasks are retried elsewhere, or fail with the cause of death."""
        self.channels.pop(lease.worker_id, None)
        if lease.lease_id not in self.dispatcher.leases:
            return
        attempts = self.dispatcher.lost(lease)
        # If only the channel broke, the worker must not keep running tasks that are about to be retried.
        self.core.raylet.send(KillWorker(lease.worker_id, f"the channel to its owner broke: {reason}"))
        self.core.canceller.forced.pop(lease.lease_id, None)
        tasks: list[TaskRecord] = []
        running: TaskRecord | None = None
        for index, attempt in enumerate(attempts):
            task = self._on_ended(lease, attempt)
            if task is None:
                self.interrupted[lease.node_id] += lease.node_lost
            elif task.cancelled:
                self.core.outcomes.fail(task, None)
            elif index == 0 and lease.doomed:
                self.oom.take(lease, task)
            else:
                task.solo = attempt.solo
                tasks.append(task)
                running = task if index == 0 and not lease.ending else running
        if lease.node_id == self.core.runtime.node_id:
            self._retry(lease, tasks, running, reason)
            return

        # A dying node closes worker connections before it is known to be dead: ask whether worker or node died.
        def answered(message: Any, payload: Any) -> None:
            left = [task for task in tasks if self.unpark(task)]
            if message is not None:
                lease.node_lost = message.node_lost
                self._retry(lease, left, running if running in left else None, reason)

        ask = partial(AskDeathCause, worker_id=lease.worker_id, lease_id=lease.lease_id)
        if running is None or lease.node_lost:
            self.core.raylet.request(ask, lambda message, payload: None)  # so that the raylet replaces the lease
            self._retry(lease, tasks, running, reason)
            return
        self.parked.update((task.task_id, (task, "waits to learn why its worker died")) for task in tasks)
        self.core.raylet.request(ask, answered)
        self.after()
        self.core.runtime.flush()

    def _retry(self, lease: Lease, tasks: list[TaskRecord], running: TaskRecord | None, reason: str) -> None:
        """Retries or fails the tasks of a dead worker. `running` is the one that may have killed it."""
        failing: list[TaskRecord] = []
        if lease.node_lost and not lease.ending and not lease.doomed:
            self.interrupted[lease.node_id] += len(tasks)
            self.dispatcher.close_on(lease.cls.family, lease.node_id)
            failing = self.retries.on_node_lost(tasks)
        else:
            self.retries.requeue_unstarted([task for task in tasks if task is not running])
            if running is not None and not self.retries.on_crash(lease, running, self.core.runtime.reactor.now_ms()):
                failing = [running]
        if self.core.groups.is_gone(lease.cls):
            self.core.groups.end(lease.cls)
        for task in [task for task in failing if self.core.reconstruction.is_provisional(task)]:
            failing.remove(task)  # at once: it could not be abandoned while it waits for the cause of death
            self.core.outcomes.fail(task, WorkerCrashedError(reason))
        if failing and lease.cls.group:
            self.core.groups.after_deaths(failing, lambda left: self._crashed(left, lease.worker_id, reason))
        elif failing:
            self._crashed(failing, lease.worker_id, reason)
        self.after()
        self.core.runtime.flush()

    def _crashed(self, tasks: list[TaskRecord], worker_id: bytes, reason: str) -> None:
        self.fail_with_cause(tasks, worker_id, reason, lambda task, cause: WorkerCrashedError(cause))

    def fail_with_cause(
        self,
        tasks: Iterable[TaskRecord],
        worker_id: bytes,
        reason: str,
        make: Callable[[TaskRecord, DeathCause | str], Exception],
    ) -> None:
        """Asks the raylet why a worker died, then fails the tasks with that."""

        def known(message: Any, payload: Any) -> None:
            cause: DeathCause | str = f"the worker's connection closed: {reason}"
            if message is not None and message.cause is not None:
                cause = DeathCause(**message.cause)
            for task in tasks:
                text = cause
                if isinstance(cause, DeathCause):
                    text = DeathCause(
                        cause.node_id, cause.pid, cause.worker_id, cause.exit_code, cause.signal,
                        task.function.name, cause.stderr_tail, cause.reason,
                    )  # fmt: skip
                self.core.outcomes.fail(task, make(task, text))
            self.core.runtime.flush()

        self.core.raylet.request(lambda request: AskDeathCause(request, worker_id), known)
