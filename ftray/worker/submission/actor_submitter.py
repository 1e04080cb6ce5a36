"""Actors called by this process: one channel each, restarts and deaths. For creation, see `actor_creation.py`.

Role: shell around `ownership/calls.py`. The GCS manages actor lifecycles. This process watches the actors it has
handles to, connects to them, and pushes calls. Handles count as references to the actor's handle object (return 0 of
its creation). When the owner frees that object, the actor goes out of scope.

Rules: calls in flight when the channel closes wait for the GCS to report the cause, so their error can name it. Replies
from a dead process count: its channel is read to the end before its calls fail. At most `out_max` bytes of calls are
buffered, so that a slow actor does not cost the caller its channel.
"""

from __future__ import annotations

import dataclasses
import logging
from functools import partial
from typing import TYPE_CHECKING, Any

from ftray.exceptions import (
    ActorDiedError,
    ActorError,
    ActorPlacementGroupRemoved,
    ActorUnavailableError,
    ActorUnschedulableError,
    DeathCause,
    FtrayError,
    GcsUnavailableError,
    PendingCallsLimitExceeded,
    RuntimeEnvSetupError,
    TaskError,
)
from ftray.gcs.state.commands import DeathCauseRecord, KillActor, KvDelete
from ftray.gcs.state.tables import ActorRecord, ActorState, DeathKind
from ftray.ids import RETURN_INDEX, return_ids
from ftray.ownership.calls import ALIVE, DEAD, RESTARTING, ActorCalls
from ftray.ownership.objects import FAILED, PENDING
from ftray.ownership.references import Entry
from ftray.ownership.tasks import TaskRecord
from ftray.runtime_env import SETUP
from ftray.serialization.errors import load_task_error
from ftray.wire.frames import PREFIX
from ftray.wire.handshake import ROLE_TASK
from ftray.wire.messages import (
    CallsReturned,
    Message,
    PushActorTask,
    TaskDone,
    TaskFailed,
    TaskReturns,
    TaskYield,
    encode,
)
from ftray.wire.reactor import Link
from ftray.worker.objects.call_sites import note_site
from ftray.worker.rpc.gcs_access import HANDLES
from ftray.worker.rpc.node_losses import ActorWaits
from ftray.worker.runtime import waiting
from ftray.worker.runtime.waiting import Answer
from ftray.worker.submission.actor_creation import ActorCreator
from ftray.worker.submission.task_submitter import FLUSH_BYTES, DependencyWaiter

if TYPE_CHECKING:
    from ftray.worker.core import Core

log = logging.getLogger("ftray.worker")

INDEX0 = RETURN_INDEX[0]
_STATES = {ActorState.ALIVE: ALIVE, ActorState.RESTARTING: RESTARTING, ActorState.DEAD: DEAD}
OUT_BYTES_MAX = 16 << 20
"""No call is added to a channel's output while more than this waits to be written."""


def cause_of(record: DeathCauseRecord | None) -> DeathCause | None:
    """Converts a death record to the form that exceptions carry."""
    if record is None:
        return None
    return DeathCause(
        record.node_id, record.pid, record.worker_id, record.exit_code, record.signal, record.what,
        tuple(record.stderr_tail), record.reason,
    )  # fmt: skip


class ActorClient:
    """Sends actor calls and tracks actor state. Methods run under the core's lock unless noted."""

    def __init__(self, core: Core) -> None:
        self.core = core
        self.calls: dict[bytes, ActorCalls] = {}
        self.doomed: dict[bytes, list[TaskRecord]] = {}
        self.ends: dict[bytes, DeathCauseRecord] = {}
        """For each restarting actor, how its last incarnation died."""
        """`doomed` holds calls left unanswered by a lost channel, until the GCS reports why."""
        self.out_max = OUT_BYTES_MAX
        self.creation = ActorCreator(self)
        self._waits = ActorWaits(core.runtime.reactor, lambda callback: core.gcs.nodes(callback))

    # --- handles -----------------------------------------------------------------------------------------------------

    def watch(self, actor_id: bytes, class_name: str) -> ActorCalls:
        """An actor's call queue. First use creates it and watches the actor's record."""
        calls = self.calls.get(actor_id)
        if calls is None:
            calls = ActorCalls(actor_id, class_name, actor_id + INDEX0)
            self.calls[actor_id] = calls
            self.core.gcs.watch_actor(actor_id, self.changed)
        calls.unowned = False
        return calls

    def handle_freed(self, object_id: bytes) -> None:
        """No handle is left here or, for an actor created here, anywhere."""
        calls = self.calls.get(object_id[:16])
        if calls is None:
            return
        if self.creation.handle_freed(calls):
            self.forget(calls.actor_id)
        else:
            calls.unowned = True

    def forget(self, actor_id: bytes) -> None:
        """Drops the state of an actor that is no longer needed here."""
        calls = self.calls.pop(actor_id, None)
        self.ends.pop(actor_id, None)
        self._waits.on_actor(actor_id, None)
        if calls is not None:
            self.core.gcs.unwatch_actor(actor_id)
            if calls.link is not None:
                link, calls.link = calls.link, None
                link.tag = None
                link.close("no handle is left")

    def kill(self, actor_id: bytes, no_restart: bool) -> None:
        """Kills an actor now: it answers no later call from this process. Not under the lock.

        Raises GcsUnavailableError.
        """
        core = self.core
        core.runtime.check_entry()
        answer = Answer()
        with core.runtime.lock:
            core.runtime.process_releases()
            if no_restart and actor_id in self.creation.waiting:
                self._killed(actor_id)
                return
            core.gcs.command(KillActor(actor_id, no_restart, "killed by ftray.kill"), answer.give)
            core.runtime.flush()
        core.gcs.wait(answer, "ftray.kill")
        if answer.message is None:
            raise GcsUnavailableError("the actor could not be killed: no GCS answers")
        core.runtime.check_open()
        # The record update arrives before the reply, unless this process reads too slowly for the watch.
        with core.runtime.lock:
            calls = self.calls.get(actor_id)
            if no_restart and not answer.message.code and calls is not None and calls.state != DEAD:
                self._killed(actor_id)

    def _killed(self, actor_id: bytes) -> None:
        name = self.calls[actor_id].name
        self.dead(actor_id, ActorDiedError("killed by ftray.kill", actor_id=actor_id.hex(), class_name=name))
        self.core.runtime.flush()

    # --- calls -------------------------------------------------------------------------------------------------------

    def submit(self, calls: ActorCalls, task: TaskRecord, payload: bytes) -> None:
        """Sends or queues a call, in order. Not under the lock. Raises PendingCallsLimitExceeded."""
        core = self.core
        if core.runtime.inside():
            core.runtime.check_entry()
        task_id = task.task_id
        task.actor = calls
        if not task.deps:
            header = encode(
                PushActorTask(
                    task_id, calls.actor_id, task.method, task.num_returns, 0, len(payload), (), task.group,
                    task.ahead_max, task.function.given,
                )
            )  # fmt: skip
            task.frame = PREFIX.pack(len(header), len(payload)) + header + payload
        with core.runtime.lock:
            if core.runtime.released:
                core.runtime.process_releases()
            if core.runtime.closed:
                raise FtrayError(f"this session is over: {core.runtime.close_reason}")
            if calls.pending_max >= 0 and calls.full:
                raise PendingCallsLimitExceeded(
                    f"{calls.unfinished} calls of this process to actor {calls.name} are unfinished, and "
                    f"max_pending_calls is {calls.pending_max}: get some of their results before calling on"
                )
            if task.num_returns == 1:
                core.runtime.entries[task_id + INDEX0] = Entry(None, "", 1)
            elif task.num_returns < 0:
                core.streams.open(task)
            else:
                core.runtime.table.add_returns(return_ids(task_id, task.num_returns))
            core.runtime.table.add_submitted(task.holds)
            if not core.runtime.ticking:
                core.runtime.tick_soon()
            if core.objects.sites is not None:
                note_site(core.objects.sites, task_id + INDEX0)
            if calls.state == DEAD:
                core.outcomes.fail(task, self._death_error(calls))
                return
            link = calls.link
            if task.deps and (failed := self._hang(task, payload)) is not None:
                core.outcomes.fail(task, failed.value)
            elif task.deps:
                calls.submit(task)
                if link is not None:
                    self.pump(calls)
            elif link is not None and len(link.out) < self.out_max and calls.go(task):
                out = link.out
                out += task.frame
                if len(calls.inflight) == 1 or len(out) > FLUSH_BYTES:
                    link.flush()
                elif not link.dirty:
                    link.dirty = True
                    core.runtime.reactor.dirty.append(link)
            else:
                calls.submit(task)
                if task.group and link is not None:
                    self.pump(calls)
            if core.runtime.table.effects or core.objects.resolving:
                core.runtime.flush()

    def resubmit(self, task: TaskRecord) -> None:
        """Resubmits a finished call whose results are lost."""
        calls: ActorCalls = task.actor
        if calls.state == DEAD:
            self.core.outcomes.fail(task, self._death_error(calls))
        elif task.deps and (failed := self._hang(task, task.args)) is not None:
            self.core.outcomes.fail(task, failed.value)
        else:
            calls.resubmit(task)
            self.pump(calls)

    def _hang(self, task: TaskRecord, payload: bytes) -> Entry | None:
        """Makes a call wait for its pending arguments. Returns a failed argument, if any."""
        core = self.core
        task.args = payload
        if core.reconstruction.stranded:
            core.recovery.on_arguments_needed(task)
        waiter = DependencyWaiter(core, task)
        task.deps_left, failed = core.objects.hang_all([object_id for _, object_id in task.deps], waiter)
        if task.deps_left:
            core.submitter.unfinished[task.task_id] = task
        return failed

    def drop_call(self, task: TaskRecord) -> None:
        """Drops a call that is queued or waiting for arguments."""
        calls: ActorCalls = task.actor
        calls.take_out(task)
        self.pump(calls)

    def pump(self, calls: ActorCalls) -> None:
        """Sends the calls that are ready."""
        link = calls.link
        if link is None:
            return
        core, submitter = self.core, self.core.submitter
        entries = core.runtime.entries
        out = link.out
        first = not calls.inflight
        more = False
        while len(out) < self.out_max:
            task = calls.take()
            if task is None:
                break
            if task.deps:
                failed = next((e for _, x in task.deps if (e := entries[x]).state is FAILED), None)
                if failed is not None:
                    calls.done(task.task_id)
                    core.outcomes.fail(task, failed.value)
                    continue
                if submitter.lacks(task):  # an argument was lost and is being reconstructed
                    calls.done(task.task_id)
                    failed = self._hang(task, task.args)
                    if failed is not None:
                        core.outcomes.fail(task, failed.value)
                    else:
                        calls.put_back(task)
                    continue
            out += task.frame if task.attempt == 0 and task.frame else submitter.frame(task)
            more = True
        if not more:
            return
        if first or len(out) > FLUSH_BYTES:
            link.flush()
        elif not link.dirty:
            link.dirty = True
            self.core.runtime.reactor.dirty.append(link)

    def _drained(self, link: Link) -> None:
        """The output buffer is empty: sends the calls that were held back."""
        if isinstance(link.tag, ActorCalls):
            self.pump(link.tag)

    # --- replies -----------------------------------------------------------------------------------------------------

    def on_message(self, link: Link, message: Message, payload: bytes | bytearray) -> None:
        calls: ActorCalls | None = link.tag
        if calls is None:
            return
        core = self.core
        kind = type(message)
        if kind is TaskYield:
            yielded_by = calls.inflight.get(message.task_id)  # type: ignore[attr-defined]
            core.outcomes.yielded(yielded_by, message, payload, calls.worker_id, calls.endpoint)  # type: ignore[arg-type]
            return
        task_id: bytes = message.task_id  # type: ignore[attr-defined]
        task = calls.inflight.pop(task_id, None)
        if task is not None and task.group:
            calls.left_lane(task)
        if calls.queue or calls.lanes:
            self.pump(calls)
        if task is None:
            if isinstance(message, CallsReturned):
                self._returned(calls, message)
            return
        if kind is TaskDone:
            if task.cancelled:
                core.canceller.discard(task)
                return
            core.outcomes.done(task, payload)
        elif isinstance(message, TaskReturns):
            core.outcomes.finish(task, message, payload, calls.worker_id, calls.endpoint)
        elif isinstance(message, TaskFailed):
            if message.exits:
                self.doomed.setdefault(calls.actor_id, []).append(task)  # fails with the actor's death, which follows
            else:
                core.outcomes.failed(task, message, payload)
        else:
            core.runtime.reactor.drop(link, f"an actor answered with an unexpected {kind.__name__}")

    def _returned(self, calls: ActorCalls, message: CallsReturned) -> None:
        """The actor restarts on another node, which the GCS will report."""
        link = calls.link
        for task in calls.returned(message.begun):
            error = ActorUnavailableError(
                f"its node was drained while it ran {calls.name}.{task.method}, which took too long and may not be "
                "repeated (max_task_retries); it begins again on another node",
                actor_id=calls.actor_id.hex(), class_name=calls.name,
            )  # fmt: skip
            self.core.outcomes.fail(task, error)
        link.tag = None
        link.close("the actor begins again on another node")

    # --- lifecycle ---------------------------------------------------------------------------------------------------

    def changed(self, record: ActorRecord | None, actor_id: bytes) -> None:
        """Handles an actor update from the GCS (None: unknown actor)."""
        calls = self.calls.get(actor_id)
        if calls is None:
            return
        if record is None:
            self._unknown(calls)
            return
        self._waits.on_actor(actor_id, record)
        state = _STATES.get(record.state, calls.state if calls.state != ALIVE else RESTARTING)
        link = calls.link
        if link is not None and (state == DEAD or (state == ALIVE and record.incarnation > calls.linked)):
            # The old incarnation's channel may hold unread replies, which still count.
            self.core.runtime.reactor.read_rest(link)
            link = calls.link
        if state == RESTARTING and record.cause is not None:
            self.ends[actor_id] = record.cause
        renewed = False
        cause: Any = record if state == DEAD else None
        if calls.update(state, record.incarnation, record.worker_id, record.node_id, record.endpoint, cause):
            renewed = True
            if link is not None:
                link.tag = None
                self._lost(calls)
                link.close("the actor was restarted")
            self._connect(calls)
        if actor_id in self.doomed and (calls.state != ALIVE or renewed):
            self._fail_doomed(calls)
        if calls.state == DEAD:
            if record.detached and record.name:
                # It has no owner to do this. All watchers send it; the command is idempotent.
                self.core.gcs.command(KvDelete(HANDLES, actor_id), _ignored)
            self._end(calls)
        elif record.state == ActorState.ALIVE and 0 <= record.max_restarts <= record.restarts:
            self.creation.let_go(actor_id)
        if calls.unowned and actor_id not in self.creation.holds:
            self.forget(actor_id)

    def _unknown(self, calls: ActorCalls) -> None:
        """The GCS has no record of the actor: it is not registered yet, never will be, or ended long ago. Its creator
        knows which (`actor_creation.py`). If the creator is dead, the GCS's answer is final."""
        core, handle_id = self.core, calls.handle_id
        entry = core.runtime.entries.get(handle_id)
        if calls.incarnation >= 0 or calls.state == DEAD or entry is None:
            return
        if entry.owner is None and entry.state is PENDING:
            return  # it is being created here

        def settled(object_id: bytes, entry: Entry) -> None:
            core.gcs.actor(calls.actor_id, lambda record: read(record, entry))

        def read(record: ActorRecord | None, entry: Entry) -> None:
            if self.calls.get(calls.actor_id) is not calls or calls.incarnation >= 0:
                return
            if record is not None:
                self.changed(record, calls.actor_id)
            else:
                self.dead(calls.actor_id, self._never_made(calls, entry))
            core.runtime.flush()

        if entry.state is PENDING:
            core.objects.hang(handle_id, entry, waiting.Callback(settled))
        else:
            settled(handle_id, entry)

    def _never_made(self, calls: ActorCalls, handle: Entry) -> Exception:
        """Why the GCS does not know an actor, judging by its handle object."""
        error: Any = handle.value if handle.state is FAILED else None
        if isinstance(error, bytes):
            loaded = load_task_error(error)  # from the owner's `not_registered`; contains no user data
            if isinstance(loaded, FtrayError):
                return loaded
        why = "it ended long ago" if error is None else f"its owner died before it was made: {error}"
        return ActorDiedError(why, actor_id=calls.actor_id.hex(), class_name=calls.name)

    def _connect(self, calls: ActorCalls, again: bool = False) -> None:
        """Connects to the actor's current process. Calls wait for the connection or the next incarnation."""
        core = self.core
        link = core.liveness.dial(calls.worker_id, calls.endpoint, ROLE_TASK, self, self._opened)
        self.out_max = min(OUT_BYTES_MAX, core.runtime.config.output_backlog_bytes_max // 4)
        link.tag = calls
        link.on_drained = self._drained
        link.send(core.peers.hello())
        calls.connected(link, again)
        self.pump(calls)
        link.flush()

    def _opened(self, link: Link) -> None:
        """The actor is alive. If it was when the previous channel broke, the calls sent there get no reply."""
        if isinstance(link.tag, ActorCalls):
            link.tag.ran = ""
            self._fail_doomed(link.tag, lived=True)

    def on_closed(self, link: Link, reason: str) -> None:
        calls = link.tag
        if isinstance(calls, ActorCalls) and calls.link is link:
            self._lost(calls)
            if calls.state != ALIVE:
                self._fail_doomed(calls)
            else:
                self.core.liveness.lost(
                    calls.worker_id, calls.endpoint, reason, calls.node_id, again=partial(self._again, calls, link)
                )
        self.core.runtime.flush()

    def node_gone(self, node_id: bytes, why: str) -> int:
        """Closes the channels to the actors of a dead node, and returns their number. The GCS decides their fate."""
        count = 0
        for calls in list(self.calls.values()):
            if calls.node_id == node_id and calls.link is not None:
                self.core.runtime.reactor.drop(calls.link, why)
            cause = calls.cause.cause if isinstance(calls.cause, ActorRecord) else self.ends.get(calls.actor_id)
            reported = cause is not None and (cause.what, cause.node_id) == ("node", node_id.hex())
            count += reported or (calls.node_id == node_id and calls.state == ALIVE)
        return count

    def _again(self, calls: ActorCalls, former: Link) -> None:
        """Reconnects to an actor believed to be alive. If it is dead, the GCS will report that."""
        same = self.calls.get(calls.actor_id) is calls and calls.state == ALIVE and calls.link is None
        if same and former.tag is calls:
            self._connect(calls, again=True)
            self.core.runtime.flush()

    def _lost(self, calls: ActorCalls) -> None:
        if calls.link is not None and calls.link.handshake is not None:
            calls.unsent()
            return
        failed = calls.lost()
        if failed:
            self.doomed.setdefault(calls.actor_id, []).extend(failed)

    def _fail_doomed(self, calls: ActorCalls, lived: bool = False) -> None:
        for task in self.doomed.pop(calls.actor_id, ()):
            if calls.state == DEAD:
                self.core.outcomes.fail(task, self._death_error(calls, task))
            else:
                cause = cause_of(self.ends.get(calls.actor_id))
                how = f". Its {cause.describe()}".rstrip(".\n") if cause is not None else ""
                what = f"its process died while it ran {calls.name}.{task.method}; it is being restarted{how}"
                if lived:
                    what = f"the connection to it broke while it ran {calls.name}.{task.method}, which it may have done"
                error = ActorUnavailableError(
                    what,
                    actor_id=calls.actor_id.hex(), class_name=calls.name,
                )  # fmt: skip
                self.core.outcomes.fail(task, error)

    def _end(self, calls: ActorCalls) -> None:
        if calls.link is not None:
            link = calls.link
            link.tag = None
            self._lost(calls)
            link.close("the actor is dead")
        self._fail_doomed(calls)
        for task in calls.take_all():
            self.core.outcomes.fail(task, self._death_error(calls))
        self.creation.let_go(calls.actor_id)
        self.core.runtime.run_effects()

    def dead(self, actor_id: bytes, error: object) -> None:
        """Marks an actor dead before the GCS knows of it, or of its death."""
        calls = self.calls.get(actor_id)
        if calls is not None:
            calls.state = DEAD
            calls.cause = error
            self.creation.not_registered(actor_id, self._death_error(calls))
            self._end(calls)

    # --- explaining --------------------------------------------------------------------------------------------------

    def _death_error(self, calls: ActorCalls, task: TaskRecord | None = None) -> Exception:
        """Why a call can't be answered. `task` is one that was in flight when the actor died."""
        record = calls.cause
        actor_id = calls.actor_id.hex()
        if isinstance(record, ActorError | GcsUnavailableError):
            return record
        if isinstance(record, bytes | Exception):
            why = f": {record}" if isinstance(record, Exception) else ""
            why = f"an argument of its constructor failed{why}"
            return ActorDiedError(why, actor_id=actor_id, class_name=calls.name)
        if not isinstance(record, ActorRecord):
            return ActorDiedError("", actor_id=actor_id, class_name=calls.name)
        cause = cause_of(record.cause)
        if record.kind == DeathKind.CREATION_FAILED:
            text = cause.reason if cause is not None else ""
            if cause is not None and cause.what == SETUP:
                return RuntimeEnvSetupError(
                    f"actor {calls.name} was not created: its runtime environment could not be set up: {text}"
                )
            return ActorDiedError(TaskError(f"{calls.name}.__init__", text), actor_id=actor_id, class_name=calls.name)
        if record.kind == DeathKind.REMOVED:
            return ActorPlacementGroupRemoved(cause.reason if cause else "", actor_id=actor_id, class_name=calls.name)
        if record.kind == DeathKind.UNSCHEDULABLE:
            return ActorUnschedulableError(cause.reason if cause else "", actor_id=actor_id, class_name=calls.name)
        if record.kind == DeathKind.WORKER_DIED and cause is not None:
            # If calls run in order, the oldest was running; otherwise any may have been.
            method = task.method if task is not None and calls.out_of_order else calls.ran
            if method and cause.what == calls.name:
                cause = dataclasses.replace(cause, what=f"{calls.name}.{method}")
            return ActorDiedError(cause, actor_id=actor_id, class_name=calls.name)
        reason = cause.reason if cause is not None and cause.reason else str(record.kind).replace("_", " ")
        if record.kind == DeathKind.EXITED:
            reason = f"the actor exited: {reason}"
        return ActorDiedError(reason, actor_id=actor_id, class_name=calls.name)

    def describe_state(self, calls: ActorCalls) -> str:
        reason = self._waits.reasons.get(calls.actor_id)
        return calls.state.lower() + (f": {reason}" if reason else "")

    def describe(self, task_id: bytes) -> str:
        """Describes what a pending call waits for. Empty if it is not our call."""
        for calls in self.calls.values():
            if task_id in calls.inflight:
                return f"{calls.name}.{calls.inflight[task_id].method}, running or queued in the actor"
            for task in calls.queued():
                if task.task_id == task_id:
                    return f"{calls.name}.{task.method}, which waits for the actor ({self.describe_state(calls)})"
        return ""


def _ignored(result: Any) -> None:
    """Discards a reply that needs no action."""
