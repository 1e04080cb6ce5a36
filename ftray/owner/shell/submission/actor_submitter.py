"""Submits actor calls, and follows the actors' restarts and deaths. For creation, see `actor_creation.py`.

Role: shell around `tasks/actor_calls.py`. The GCS manages actor lifecycles. This process watches the actors it has
handles to, connects to them, and pushes calls. Handles count as references to the actor's handle object (return 0 of
its creation). When the owner frees that object, the actor goes out of scope.

Rules: calls in flight when the channel closes wait for the GCS to report the cause, so their error can name it. Replies
from a dead process count: its channel is read to the end before its calls fail. At most `OUT_BYTES_MAX` of calls are
buffered, so that a slow actor does not cost the caller its channel. A borrower's channel outlasts its last handle for
a moment, since the next task often brings the handle again.
"""

from __future__ import annotations

from functools import partial
from typing import Any

from ftray.base import system
from ftray.base.ids import INDEX0, TASK_ID_BYTES, return_ids
from ftray.base.wire.durable_calls import with_key
from ftray.base.wire.frames import PREFIX
from ftray.base.wire.handshake import ROLE_TASK
from ftray.base.wire.messages import (
    IN_STORE,
    CallsReturned,
    Message,
    PushActorTask,
    TaskDone,
    TaskFailed,
    TaskReturns,
    TaskYield,
    encode,
)
from ftray.base.wire.metrics import RECONSTRUCTIONS
from ftray.base.wire.reactor import Link
from ftray.base.wire.task_messages import AttemptReport
from ftray.base.wire.task_reports import site_of
from ftray.exceptions import ActorDiedError, ActorUnavailableError, GcsUnavailableError, PendingCallsLimitExceeded
from ftray.gcs.state.commands import DeathCauseRecord, KillActor, KvDelete
from ftray.gcs.state.namespaces import HANDLES
from ftray.gcs.state.tables import ActorRecord, ActorState, Code, DeathKind
from ftray.owner.references.objects import FAILED, PENDING
from ftray.owner.references.table import Entry
from ftray.owner.shell.objects.access import ObjectAccess
from ftray.owner.shell.objects.call_sites import note_site
from ftray.owner.shell.rpc.gcs_access import GcsAccess
from ftray.owner.shell.rpc.liveness import Liveness
from ftray.owner.shell.rpc.node_losses import ActorWaits
from ftray.owner.shell.rpc.peers import Peers
from ftray.owner.shell.rpc.raylet_client import RayletClient
from ftray.owner.shell.runtime import waiting
from ftray.owner.shell.runtime.metrics import recorder
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.shell.runtime.waiting import Answer
from ftray.owner.shell.submission.actor_creation import ActorCreator
from ftray.owner.shell.submission.actor_errors import (
    KILLED,
    cause_of,
    death_error,
    ended_on_purpose,
    unregistered_error,
)
from ftray.owner.shell.submission.constructor_errors import ConstructorErrors, ConstructorFailed
from ftray.owner.shell.submission.cut_off_calls import CutOffCalls
from ftray.owner.shell.submission.dependencies import DependencyResolver
from ftray.owner.shell.submission.retirement import Retirement
from ftray.owner.shell.submission.streams import StreamManager
from ftray.owner.shell.submission.task_manager import TaskManager
from ftray.owner.shell.submission.task_submitter import FLUSH_BYTES
from ftray.owner.tasks.actor_calls import ALIVE, DEAD, PARKED, REFUSING, RESTARTING, ActorCalls
from ftray.owner.tasks.records import TaskRecord
from ftray.owner.tasks.retries import AWAITS_RETRY, is_retriable, next_delay_s
from ftray.owner.tasks.states import TAKEN

_STATES = {ActorState.ALIVE: ALIVE, ActorState.RESTARTING: RESTARTING, ActorState.DEAD: DEAD}
OUT_BYTES_MAX = 16 << 20
"""No call is added to a channel's output while more than this waits to be written."""
LINGER_MS = 500.0
"""The longest time for which a channel stays open without a handle."""
RECHECK_MS = 2_000.0
"""How long after losing a channel the actor's record is read, if the GCS has reported nothing."""


def _state_in(record: ActorRecord, former: str) -> str:
    """The state of an actor for its callers. An actor that was alive or parked, and is pending again, restarts."""
    if record.parked:
        return PARKED
    return _STATES.get(record.state, RESTARTING if former in (ALIVE, PARKED) else former)


class ActorSubmitter:
    """Sends actor calls and tracks actor state. Methods run under the runtime's lock unless noted."""

    def __init__(
        self,
        runtime: Runtime,
        gcs: GcsAccess,
        liveness: Liveness,
        objects: ObjectAccess,
        peers: Peers,
        streams: StreamManager,
        tasks: TaskManager,
        resolver: DependencyResolver,
        raylet: RayletClient,
    ) -> None:
        self._runtime = runtime
        self._gcs = gcs
        self._raylet = raylet
        self._liveness = liveness
        self._objects = objects
        self._peers = peers
        self._streams = streams
        self._tasks = tasks
        self._on_finished = tasks.log.on_finished
        self._resolver = resolver
        self.calls: dict[bytes, ActorCalls] = {}
        self.handles: set[bytes] = set()
        """The handle objects of the actors in `calls` and of the retired ones, whose release matters here."""
        self.unanswered: dict[bytes, list[TaskRecord]] = {}
        """Calls left unanswered by a lost channel, until the GCS reports why."""
        self._last_deaths: dict[bytes, DeathCauseRecord] = {}
        """For each restarting actor, how its last incarnation died."""
        self._exits: dict[bytes, ActorRecord] = {}
        """The records of actors that have exited, while their last replies may be on their way."""
        self._lingering: set[ActorCalls] = set()
        self._out_bytes_max = OUT_BYTES_MAX
        self.creation = ActorCreator(runtime, gcs, objects, self)
        self._constructor_errors = ConstructorErrors(objects.error_reports, self.calls)
        peers.serve(ConstructorFailed, self._constructor_errors.on_failed)
        self.retirement = Retirement(runtime, self, self.creation, self.unanswered)
        self._placement_waits = ActorWaits(runtime.reactor, gcs.nodes, tasks.costs.review_wait)
        self.unfitted = self._placement_waits.unfitted
        self.unplaced = self._placement_waits.unplaced
        self._features = runtime.features
        self._cut_off = CutOffCalls(runtime, raylet, peers, self.pump)

    # --- handles -----------------------------------------------------------------------------------------------------

    def watch(self, actor_id: bytes, class_name: str) -> ActorCalls:
        """An actor's call queue. First use creates it and watches the actor's record."""
        calls = self.calls.get(actor_id)
        if calls is not None and calls.unowned and calls in self._lingering:
            # Whoever has sent the handle may have killed the actor just before, so the calls wait for a new record.
            calls.live = False
            self._gcs.unwatch_actor(actor_id)
            self._gcs.watch_actor(actor_id, self._on_record)
        elif calls is None:
            calls = ActorCalls(self._tasks.table, actor_id, class_name, actor_id + INDEX0)
            self.calls[actor_id] = calls
            self.handles.add(calls.handle_id)
            self._raylet.note_exit_reports()
            self._gcs.watch_actor(actor_id, self._on_record)
        calls.unowned = False
        return calls

    def mark_durable(self, calls: ActorCalls) -> None:
        """Marks an actor as durable. Each of its handles calls this, so it precedes the first call."""
        if calls.durable is None:
            calls.durable = []
            if calls.link is not None:
                self._features.on_channel_opened(calls)
            if calls.state == ALIVE:
                self.creation.on_durable(calls.actor_id)

    def on_handle_freed(self, object_id: bytes) -> None:
        """Handles the release of an actor's last handle in this process, or for an actor created here anywhere."""
        self.retirement.on_handle_freed(object_id[:TASK_ID_BYTES])
        calls = self.calls.get(object_id[:TASK_ID_BYTES])
        if calls is None:
            self.handles.discard(object_id)
            return
        calls.unowned = True
        may_linger = calls.state == ALIVE and calls.link is not None and calls.actor_id not in self.creation.owned
        if not self.creation.on_handle_freed(calls):
            return
        if not may_linger:
            self.forget(calls.actor_id)
        elif calls not in self._lingering:
            self._lingering.add(calls)
            self._runtime.reactor.call_later(LINGER_MS, partial(self._end_linger, calls))

    def _end_linger(self, calls: ActorCalls) -> None:
        self._lingering.discard(calls)
        if self._is_unneeded(calls) and not self._runtime.closed:
            self.forget(calls.actor_id)
            self._runtime.flush()

    def _is_unneeded(self, calls: ActorCalls) -> bool:
        return calls.unowned and self.calls.get(calls.actor_id) is calls and not self.creation.follows(calls.actor_id)

    def forget(self, actor_id: bytes) -> None:
        """Drops the state of an actor that is no longer needed here."""
        calls = self.calls.pop(actor_id, None)
        if not self.retirement.has(actor_id):
            self.handles.discard(actor_id + INDEX0)
        self._last_deaths.pop(actor_id, None)
        self._tasks.history.forget_actor(actor_id)
        self._placement_waits.on_actor(actor_id, None)
        if calls is not None:
            self._constructor_errors.on_forgotten(calls)
            self._gcs.unwatch_actor(actor_id)
            if calls.link is not None:
                self._features.before_channel_closed(calls)
                link, calls.link = calls.link, None
                link.tag = None
                link.close("no handle is left")

    def kill(self, actor_id: bytes, no_restart: bool) -> None:
        """Kills an actor now: it answers no later call from this process. Not under the lock.

        Raises GcsUnavailableError.
        """
        self._runtime.check_entry()
        answer = Answer()
        with self._runtime.lock:
            self._runtime.process_releases()
            if no_restart and actor_id in self.creation.waiting:
                self._mark_killed(actor_id)
                return
            self._gcs.command(KillActor(actor_id, no_restart, KILLED), answer.give)
            self._runtime.flush()
        self._gcs.wait(answer, "ftray.kill")
        if answer.message is None:
            raise GcsUnavailableError("the actor could not be killed: the GCS is unreachable")
        self._runtime.check_open()
        if answer.message.code is Code.UNAVAILABLE:
            raise GcsUnavailableError(f"the actor could not be killed: {answer.message.message}")
        # The record update arrives before the reply, unless this process reads too slowly for the watch.
        with self._runtime.lock:
            calls = self.calls.get(actor_id)
            if no_restart and not answer.message.code and calls is not None and calls.state != DEAD:
                self._mark_killed(actor_id)

    def _mark_killed(self, actor_id: bytes) -> None:
        name = self.calls[actor_id].name
        self.mark_dead(actor_id, ended_on_purpose(KILLED, actor_id=actor_id.hex(), class_name=name))
        self._runtime.flush()

    # --- calls -------------------------------------------------------------------------------------------------------

    def submit(self, calls: ActorCalls, task: TaskRecord, payload: bytes) -> None:
        """Sends or queues a call, in order. Not under the lock. Raises PendingCallsLimitExceeded."""
        runtime = self._runtime
        if runtime.inside():
            runtime.check_entry()
        task_id = task.task_id
        task.actor = calls
        features = runtime.features
        if features.watches_all:
            features.on_call_submitted(task, payload)
        if not task.deps:
            header = encode(
                PushActorTask(
                    task_id,
                    calls.actor_id,
                    with_key(task.method, task.idempotency_key) if task.idempotency_key else task.method,
                    task.num_returns,
                    0,
                    len(payload),
                    (),
                    task.options.concurrency_group,
                    task.options.ahead_max,
                    task.options.name,
                    0,
                    False,
                    task.key,
                    task.durable_caller,
                    task.retries_left != 0,
                    task.options.retry_exceptions if task.idempotency_key else False,
                    task.options.accept_differences,
                    task.ancestry,
                )
            )
            task.frame = PREFIX.pack(len(header), len(payload)) + header + payload
        else:
            task.args = payload
        with runtime.lock:
            if runtime.closed:
                runtime.check_open()
            if calls.pending_max >= 0 and calls.full:
                raise PendingCallsLimitExceeded(
                    f"{calls.unfinished} calls of this process to actor {calls.name} are unfinished, and "
                    f"max_pending_calls is {calls.pending_max}: get some of their results before making more calls"
                )
            if task.num_returns == 1:
                runtime.entries[task_id + INDEX0] = Entry(None, "", 1)
            elif task.num_returns < 0:
                self._streams.open(task)
            else:
                runtime.table.add_returns(return_ids(task_id, task.num_returns))
            runtime.table.add_submitted(task.pinned_ids)
            if features.watches_all:
                features.on_task_added(task, payload)
            if not runtime.ticking:
                runtime.tick_soon()
            if self._objects.sites is not None:
                note_site(self._objects.sites, task_id + INDEX0)
            if calls.state in REFUSING and not self._features.keeps_refused_call(calls, task):
                if calls.state != PARKED:
                    self._tasks.fail(task, death_error(calls))
                    return
                self._gcs.actor(calls.actor_id, partial(self._fail_if_parked, calls, task))
                runtime.reactor.flush_dirty()
            link = calls.link
            if task.deps:
                if self._resolver.wait(task, self._on_resolved):
                    calls.submit(task)
                    if link is not None:
                        self.pump(calls)
            elif link is not None and len(link.out) < self._out_bytes_max and calls.try_push(task):
                out = link.out
                out += task.frame
                if len(calls.inflight) == 1 or len(out) > FLUSH_BYTES:
                    link.flush()
                elif not link.dirty:
                    link.dirty = True
                    runtime.reactor.dirty.append(link)
            else:
                calls.submit(task)
                if task.options.concurrency_group and link is not None:
                    self.pump(calls)
            if runtime.released:  # last, while the actor is already busy
                runtime.process_releases()
            if runtime.effects or self._objects.resolving:
                runtime.flush()

    def _fail_if_parked(self, calls: ActorCalls, task: TaskRecord, record: ActorRecord | None) -> None:
        """`record` was read after the call. The caller may have restarted the actor before this process heard of it."""
        if (record is None or record.parked) and calls.state == PARKED and calls.take_out(task):
            self._tasks.fail(task, death_error(calls))
            self._runtime.flush()

    def resubmit(self, task: TaskRecord) -> None:
        """Resubmits a finished call whose results are lost."""
        calls: ActorCalls = task.actor
        if calls.stand_in is not None:
            calls = task.actor = calls.stand_in()
        if calls.state in REFUSING:
            self._tasks.fail(task, death_error(calls))
        elif not task.deps or self._resolver.wait(task, self._on_resolved):
            calls.requeue(task)
            self.pump(calls)

    def _on_resolved(self, task: TaskRecord, failed: Entry | None) -> None:
        calls: ActorCalls = task.actor
        if failed is None:
            calls.ready(task)
        else:
            calls.take_out(task)
        self.pump(calls)
        if failed is not None:
            self._tasks.fail_for_argument(task, failed)

    def pump(self, calls: ActorCalls) -> None:
        """Sends the calls that are ready."""
        link = calls.link
        if link is None:
            return
        resolver = self._resolver
        entries = self._runtime.entries
        out = link.out
        first = not calls.inflight
        more = False
        while len(out) < self._out_bytes_max and not link.ahead:
            task = calls.take()
            if task is None:
                break
            if task.deps:
                failed = next((e for _, x in task.deps if (e := entries[x]).state is FAILED), None)
                if failed is not None:
                    calls.done(task.task_id, TAKEN)
                    self._tasks.fail_for_argument(task, failed)
                    continue
                if resolver.must_wait(task):
                    calls.done(task.task_id, TAKEN)
                    if resolver.wait(task, self._on_resolved):
                        calls.requeue(task)
                    continue
            if task.attempt == 0 and task.frame:
                out += task.frame
            else:
                link.write_parts(resolver.frame(task))
            more = True
        if calls.cut_off:
            self._cut_off.review(calls)
        if not more:
            return
        if first:
            calls.busy_since_s = system.wall_time()
        if first or len(out) > FLUSH_BYTES:
            link.flush()
        elif not link.dirty:
            link.dirty = True
            self._runtime.reactor.dirty.append(link)

    def _on_drained(self, link: Link) -> None:
        """The output buffer is empty: sends the calls that were held back."""
        if isinstance(link.tag, ActorCalls):
            self.pump(link.tag)

    # --- replies -----------------------------------------------------------------------------------------------------

    def on_message(self, link: Link, message: Message, payload: bytes | bytearray) -> None:
        calls: ActorCalls | None = link.tag
        if calls is None or self._runtime.close_reason:  # The session's end has failed all results.
            return
        kind = type(message)
        if kind is TaskYield:
            yielded_by = calls.inflight.get(message.task_id)  # type: ignore[attr-defined]
            if calls.durable is not None and yielded_by is not None:
                self._features.on_actor_reply(calls, yielded_by, message, len(payload))
            self._tasks.yielded(yielded_by, message, payload, calls.worker_id, calls.endpoint)  # type: ignore[arg-type]
            return
        if kind is AttemptReport:
            self._tasks.costs.on_report(calls, message)  # type: ignore[arg-type]
            return
        task_id: bytes = message.task_id  # type: ignore[attr-defined]
        task = calls.done(task_id)
        if calls.durable is not None and task is not None:
            self._features.on_actor_reply(calls, task, message, len(payload))
        if calls.queue or calls.lanes or calls.cut_off:
            self.pump(calls)
        if task is None:
            if isinstance(message, CallsReturned):
                self._on_migrating(calls, message)
            return
        if kind is TaskDone:
            if task.cancelled:
                self._tasks.discard_cancelled(task)
                return
            self._on_finished(task, calls.site, message.work_us)  # type: ignore[attr-defined]
            self._tasks.done(task, payload)
        elif isinstance(message, TaskReturns):
            if task.num_returns < 0 and self._streams.is_cut_off(task) and self._retry_cut_off(calls, task, message):
                return
            if not task.cancelled:
                self._on_finished(task, calls.site, message.work_us)
            if calls.durable is not None:
                self._note_irreplaceable(task, message)
            self._tasks.finish(task, message, payload, calls.worker_id, calls.endpoint)
        elif isinstance(message, TaskFailed):
            self._on_raised(calls, task, message, payload)
        else:
            self._runtime.reactor.drop(link, f"an actor answered with an unexpected {kind.__name__}")

    def _retry_cut_off(self, calls: ActorCalls, task: TaskRecord, message: TaskReturns) -> bool:
        """Retries a generator that was cut off. Returns False if it has been dropped or cancelled since."""
        if not task.has_node_retry:
            return False
        self._tasks.costs.add(self._tasks.costs.ended(task, message.work_us), useful=False)
        task.spend_node_retry()
        recorder.count(RECONSTRUCTIONS)
        calls.requeue(task)
        self.pump(calls)
        return True

    def _note_irreplaceable(self, task: TaskRecord, message: TaskReturns) -> None:
        for object_id, value in zip(return_ids(task.task_id, len(message.returns)), message.returns):
            if value.kind == IN_STORE and object_id in self._runtime.entries:
                self._objects.irreplaceable.add(object_id)

    def _on_raised(self, calls: ActorCalls, task: TaskRecord, message: TaskFailed, payload: bytes | bytearray) -> None:
        calls.on_replies([system.wall_time()])
        costs = self._tasks.costs
        work = costs.ended(task, message.work_us)
        if message.exits:  # the call fails with the actor's death, which follows
            costs.add(work, useful=not task.rerun)
            self._fail_later(calls, [task])
            return
        task.cancelled = task.cancelled or message.cancelled
        if message.mro and is_retriable(task, message) and task.spend_retry():
            costs.add(work, useful=False)
            costs.on_retried(calls.site, task, task.attempt - 1, bytes(payload), message.work_us)
            if task.options.retry_delay_s:
                calls.waiting[task.task_id] = task
                self._runtime.state.retries.pause(task, next_delay_s(task) * 1000.0, AWAITS_RETRY)
                self._runtime.run_effects()
            else:
                self.retry(task)
        else:
            costs.add(None if message.cancelled else work, useful=not task.rerun)
            task.last_run = (calls.site, message.work_us)
            self._tasks.fail(task, bytes(payload))

    def retry(self, task: TaskRecord) -> None:
        """Queues a call again that has raised."""
        calls: ActorCalls = task.actor
        calls.waiting.pop(task.task_id, None)
        if calls.durable is not None:
            self._features.before_call_retry(calls, task)
        calls.requeue(task)
        self.pump(calls)

    def _on_migrating(self, calls: ActorCalls, message: CallsReturned) -> None:
        """The actor restarts on another node, which the GCS will report."""
        link = calls.link
        history = self._tasks.history
        started = [calls.inflight[x] for x in message.started if x in calls.inflight]
        history.on_interrupted(started, history.fault_of(calls.node_id), calls.node_id)
        self._tasks.costs.on_calls_interrupted(calls, started)
        for task in calls.returned(message.started):
            error = ActorUnavailableError(
                f"its node was drained while it ran {calls.name}.{task.method}, which took too long and cannot be "
                "retried (max_task_retries); it restarts on another node",
                actor_id=calls.actor_id.hex(),
                class_name=calls.name,
            )
            self._tasks.fail(task, error)
        link.tag = None
        link.close("the actor restarts on another node")

    # --- lifecycle ---------------------------------------------------------------------------------------------------

    def _on_record(self, record: ActorRecord | None, actor_id: bytes, may_wait: bool = True) -> None:
        """Handles an actor update from the GCS (None: unknown actor)."""
        calls = self.calls.get(actor_id)
        if calls is None:
            return
        if record is None:
            self._on_unknown(calls)
            return
        self._placement_waits.on_actor(actor_id, record)
        calls.is_detached = record.detached
        ended = calls.cause if calls.state == DEAD else None
        if isinstance(ended, ActorRecord) and record.detached and record.incarnation > ended.incarnation:
            # The actor has been restored from a backup.
            calls.state = RESTARTING
            calls.cause = None
        state = _state_in(record, calls.state)
        link = calls.link
        if link is not None and (state in REFUSING or (state == ALIVE and record.incarnation > calls.linked)):
            # The old incarnation's channel may hold unread replies, which still count.
            self._runtime.reactor.read_rest(link)
            link = calls.link
            if may_wait and self._may_get_replies(calls, record):
                self._exits[actor_id] = record  # The channel ends after its last reply, or with the actor's node.
                return
        self._enter_state(calls, state, record, link)
        self._settle_lifetime(calls, record)

    def _enter_state(self, calls: ActorCalls, state: str, record: ActorRecord, link: Link | None) -> None:
        """Applies the actor's new state to its calls, and replaces `link` if a new incarnation is alive."""
        actor_id = calls.actor_id
        if state == RESTARTING and record.cause is not None:
            self._last_deaths[actor_id] = record.cause
        if record.incarnation > calls.linked >= 0:
            self._tasks.history.on_actor_ended(record)
        cause: Any = record if state in REFUSING else None
        former = calls.worker_id, calls.endpoint
        reconnected = calls.update(state, record.incarnation, record.worker_id, record.node_id, record.endpoint, cause)
        if reconnected:
            if link is not None:
                link.tag = None
                if calls.durable is not None:  # it is replaced while its old process may still live
                    self._peers.decline(*former, calls.awaited_results())
                self._on_channel_lost(calls)
                link.close("the actor was restarted")
            self._cut_off.on_restarted(calls, record.cause)
            calls.unread = []
            self._tasks.history.forget_actor(actor_id)
            calls.site = site_of(record.resources, actor_id, record.node_id, record.worker_id, record.pid)
            self._connect(calls)
        elif link is not None and calls.state == ALIVE and not calls.live:  # The channel has lingered.
            calls.live = True
            self.pump(calls)
        if actor_id in self.unanswered and (calls.state != ALIVE or reconnected):
            self._fail_unanswered(calls)

    def _settle_lifetime(self, calls: ActorCalls, record: ActorRecord) -> None:
        """Fails the calls of an actor that has ended, and releases what was kept only for its start or restarts."""
        actor_id = calls.actor_id
        if calls.state in REFUSING:
            if calls.state == DEAD and record.detached and record.name:
                # It has no owner to do this. All watchers send it; the command is idempotent.
                self._gcs.command(KvDelete(HANDLES, actor_id), lambda result: None)
            if calls.state == DEAD and record.kind is DeathKind.CREATION_FAILED:
                self.creation.on_failed(calls)
            self._on_dead(calls)
        elif record.state == ActorState.ALIVE and calls.durable is not None:
            self.creation.on_durable(actor_id)
        elif record.state == ActorState.ALIVE and 0 <= record.max_restarts <= record.restarts:
            self.creation.release_arguments(actor_id)
        if record.state == ActorState.ALIVE:
            self.creation.starting.discard(actor_id)
        if self._is_unneeded(calls):
            self.forget(actor_id)

    def _may_get_replies(self, calls: ActorCalls, record: ActorRecord) -> bool:
        cause = record.cause
        link = calls.link
        if record.state != ActorState.DEAD or cause is None or cause.what == "node" or cause.signal is not None:
            return False
        is_open = link is not None and link.handshake is None
        return is_open and bool(cause.pid and calls.inflight) and calls.node_id != self._runtime.node_id

    def _apply_exit(self, actor_id: bytes) -> None:
        if (record := self._exits.pop(actor_id, None)) is not None and not self._runtime.closed:
            self._on_record(record, actor_id, may_wait=False)
            self._runtime.flush()

    def _on_unknown(self, calls: ActorCalls) -> None:
        """The GCS has no record of the actor: it is not registered yet, never will be, or ended long ago. Its creator
        knows which (`actor_creation.py`). If the creator is dead, the GCS's answer is final."""
        handle_id = calls.handle_id
        entry = self._runtime.entries.get(handle_id)
        if calls.incarnation >= 0 or calls.state == DEAD or entry is None:
            return
        if entry.owner is None and entry.state is PENDING:
            return  # it is being created here

        def on_settled(object_id: bytes, entry: Entry) -> None:
            self._gcs.actor(calls.actor_id, lambda record: on_read(record, entry))

        def on_read(record: ActorRecord | None, entry: Entry) -> None:
            if self.calls.get(calls.actor_id) is not calls or calls.incarnation >= 0:
                return
            if record is not None:
                self._on_record(record, calls.actor_id)
            else:
                self.mark_dead(calls.actor_id, unregistered_error(calls, entry))
            self._runtime.flush()

        if entry.state is PENDING:
            self._objects.add_waiter(handle_id, entry, waiting.Callback(on_settled))
        else:
            on_settled(handle_id, entry)

    def _connect(self, calls: ActorCalls, again: bool = False) -> None:
        """Connects to the actor's current process. Calls wait for the connection or the next incarnation."""
        link = self._liveness.dial(calls.worker_id, calls.endpoint, ROLE_TASK, self, self._on_opened)
        self._out_bytes_max = min(OUT_BYTES_MAX, self._runtime.config.output_backlog_bytes_max // 4)
        link.tag = calls
        link.on_drained = self._on_drained
        link.send(self._peers.hello())
        calls.connected(link, again)
        if calls.durable is not None:
            self._features.on_channel_opened(calls)
        self.pump(calls)
        link.flush()

    def _on_opened(self, link: Link) -> None:
        """Handles a newly opened channel. If the actor has survived the break of the previous one, the calls that were
        sent there get no reply."""
        calls = link.tag
        if isinstance(calls, ActorCalls):
            calls.ran = ""
            unread, calls.unread = calls.unread, []
            self._peers.decline(calls.worker_id, calls.endpoint, unread)
            self._tasks.history.on_calls_survived(calls.actor_id)
            self._fail_unanswered(calls, survived=True)

    def on_closed(self, link: Link, reason: str) -> None:
        calls = link.tag
        if isinstance(calls, ActorCalls) and calls.link is link:
            self._on_channel_lost(calls)
            self._apply_exit(calls.actor_id)
            if calls.state != ALIVE:
                self._fail_unanswered(calls)
            elif calls in self._lingering and self._is_unneeded(calls):
                self.forget(calls.actor_id)
            else:
                self._liveness.lost(
                    calls.worker_id, calls.endpoint, reason, calls.node_id, again=partial(self._reconnect, calls, link)
                )
                self._runtime.reactor.call_later(RECHECK_MS, partial(self._recheck, calls))
        self._runtime.flush()

    def _recheck(self, calls: ActorCalls) -> None:
        """Reads the record of an unreachable actor. Heads whose directories were replaced by old copies have lost the
        actor or its latest incarnations, and its watch does not show that."""
        incarnation = calls.incarnation

        def unexplained() -> bool:
            same = self.calls.get(calls.actor_id) is calls and calls.incarnation == incarnation
            return same and calls.state == ALIVE and not self._runtime.closed

        def on_read(record: ActorRecord | None) -> None:
            if not unexplained():
                return
            if record is None:
                why = "the GCS no longer knows it: the heads were started from an older state"
                self.mark_dead(
                    calls.actor_id, ActorDiedError(why, actor_id=calls.actor_id.hex(), class_name=calls.name)
                )
            elif (record.incarnation, record.worker_id) != (incarnation, calls.worker_id):
                calls.state = RESTARTING
                calls.incarnation = -1
                calls.linked = -1
                self._on_record(record, calls.actor_id)
            self._runtime.flush()

        if unexplained():
            self._gcs.actor(calls.actor_id, on_read)
            self._runtime.flush()

    def on_node_dead(self, node_id: bytes, why: str) -> int:
        """Closes the channels to the actors of a dead node, and returns their number. The GCS decides their fate."""
        count = 0
        for calls in list(self.calls.values()):
            if calls.node_id == node_id and calls.link is not None:
                self._runtime.reactor.drop(calls.link, why)
            cause = calls.cause.cause if isinstance(calls.cause, ActorRecord) else self._last_deaths.get(calls.actor_id)
            reported = cause is not None and (cause.what, cause.node_id) == ("node", node_id.hex())
            count += reported or (calls.node_id == node_id and calls.state == ALIVE)
        return count

    def _reconnect(self, calls: ActorCalls, old_link: Link) -> None:
        """Reconnects to an actor believed to be alive. If it is dead, the GCS will report that."""
        same = self.calls.get(calls.actor_id) is calls and calls.state == ALIVE and calls.link is None
        if same and old_link.tag is calls:
            self._connect(calls, again=True)
            self._runtime.flush()

    def _on_channel_lost(self, calls: ActorCalls) -> None:
        if calls.link is not None and calls.link.handshake is not None:
            for task in calls.unsent():
                self._tasks.fail(task, None)
            return
        self._tasks.history.on_calls_cut(calls)
        self._fail_later(calls, calls.lost())
        self._cut_off.ask_what_started(calls)

    def _fail_later(self, calls: ActorCalls, tasks: list[TaskRecord]) -> None:
        """Sets aside calls that will get no answer. They fail when the GCS has reported the cause."""
        if tasks:
            self._tasks.pause(tasks, "waits to learn why the connection to its actor broke")
            self.unanswered.setdefault(calls.actor_id, []).extend(tasks)

    def _fail_unanswered(self, calls: ActorCalls, survived: bool = False) -> None:
        for task in self.unanswered.pop(calls.actor_id, ()):
            if calls.state in REFUSING:
                self._tasks.fail(task, death_error(calls, task))
            else:
                cause = cause_of(self._last_deaths.get(calls.actor_id))
                how = f". Its {cause.describe()}".rstrip(".\n") if cause is not None else ""
                what = f"its process died while it ran {calls.name}.{task.method}; it is being restarted{how}"
                if survived:
                    what = f"the connection to it broke during {calls.name}.{task.method}, which may have completed"
                error = ActorUnavailableError(what, actor_id=calls.actor_id.hex(), class_name=calls.name)
                self._tasks.fail(task, error)

    def _on_dead(self, calls: ActorCalls) -> None:
        if calls.link is not None:
            link = calls.link
            link.tag = None
            self._on_channel_lost(calls)
            link.close("the actor is dead")
        self._fail_unanswered(calls)
        refused: list[TaskRecord] = []
        for task in calls.take_all():
            (calls.submit if self._features.keeps_refused_call(calls, task) else refused.append)(task)
        for task in refused:
            self._tasks.fail(task, death_error(calls))
        self.creation.release_arguments(calls.actor_id)
        self._runtime.run_effects()

    def mark_dead(self, actor_id: bytes, error: object) -> None:
        """Marks an actor dead before the GCS knows of it, or of its death."""
        calls = self.calls.get(actor_id)
        if calls is not None:
            calls.state = DEAD
            calls.cause = error
            self.creation.settle_handle(actor_id, death_error(calls))
            self._on_dead(calls)

    # --- diagnostics -------------------------------------------------------------------------------------------------

    def describe_state(self, calls: ActorCalls) -> str:
        reason = self._placement_waits.reasons.get(calls.actor_id)
        return calls.state.lower() + (f": {reason}" if reason else "")
