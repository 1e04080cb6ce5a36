"""Serves the calls of a durable actor, one at a time, and decides when their effects are staged for a commit.

Role: shell around `durable/log/call_table.py`, which has the state of each call. It runs in the actor's main thread. A
*batch* is the calls that have run since the state was last pickled.

Rules:
- A call whose reply is stored does not run again. The reply of a read-only call is stored only if it has references.
- The state can be pickled only between calls, so a batch's replies wait for its last call. A call joins a batch only if
  that saves much pickling and its method was quick the last time.
- If a batch's state cannot be saved, the instance is rebuilt from the log, and the calls run again one by one. The one
  whose state cannot be saved fails, and has no effect.
- A call that has been cut off twice runs alone, after a commit that says so. Only crashes in such runs count against
  it, so the calls around one that kills the process never fail.
- The calls that the log has as begun run before any other, each alone (`durable/log/outgoing_calls.py`).
- What background tasks change is staged before any reply, with any call that they make, and otherwise at a pace that
  leaves the actor most of its time.

Rejected: concurrent calls (the state is consistent only while none runs, so one blocked call would delay every
reply); blaming the oldest call in flight for a crash (several callers each have one).
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from contextlib import suppress
from typing import Any

from ftray.base import system
from ftray.base.ids import NO_CALLER, CallKey
from ftray.base.serialization.codec import serialize
from ftray.base.serialization.errors import error_payload
from ftray.base.wire.durable_calls import RECEIVED, RESUME, ROLLBACK_FAILED
from ftray.base.wire.messages import ActorCreation, PushActorTask, decode
from ftray.base.wire.reactor import Link
from ftray.exceptions import FtrayError, SerializationError, WorkerCrashedError
from ftray.features.durable.actor.callers import STALE, Callers
from ftray.features.durable.actor.commits import Committer
from ftray.features.durable.actor.journaling import Journaling
from ftray.features.durable.actor.keyed_calls import KeyedCalls
from ftray.features.durable.actor.outbox import Outbox
from ftray.features.durable.actor.outcomes import Call, OutcomePacker
from ftray.features.durable.actor.resends import LOST_WITH_CALLER, AwaitedResends, unavailable
from ftray.features.durable.actor.runner import CallRunner
from ftray.features.durable.actor.staging import Stager
from ftray.features.durable.caller.attempt_ends import strayed
from ftray.features.durable.log.blocked import Block
from ftray.features.durable.log.call_states import BLOCKED
from ftray.features.durable.log.call_table import RUN, Admission, CallTable
from ftray.features.durable.log.records import Reply
from ftray.owner.shell.objects.store_client import ArgumentsPendingError
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.tasks.records import TaskRecord
from ftray.worker.actor_host.host import ActorHost
from ftray.worker.execution.receiver import TaskReceiver

log = logging.getLogger("ftray.durable")

BATCH_MAX = 256
BATCH_BYTES_MAX = 1 << 20
QUICK_US = 1_000
MANY_CALLS = 32
LARGE_STATE_BYTES = 32 << 10
CRASHES_MAX = 3
SETTLE_S = 0.002
"""How long an idle main thread reads a state replica's acknowledgement itself, before it leaves that to the loop."""
LINGER_S = 0.001
"""How long a call without a result delays its commit, so that the next call can share it."""
BACKGROUND_PAUSE_S = 0.02
"""The shortest pause between two snapshots for background tasks."""
BACKGROUND_PAUSE_FACTOR = 10
"""That pause is also this many times as long as the last snapshot took."""
EXIT_WAIT_S = 10.0
"""How long an actor that ends waits for its unfinished calls. Without a limit, it would wait forever for a callee that
is parked, or that waits for this actor."""
MOVE_WAIT_S = 1.0
"""How long an actor that moves to another node waits for its unfinished calls, while its own callers wait for it."""
NONE = serialize(None).to_bytes()


class DurableMode:
    serial = False
    takes_over = True
    has_queued = False

    def __init__(
        self,
        runtime: Runtime,
        host: ActorHost,
        spec: ActorCreation,
        receiver: TaskReceiver,
        calls: CallTable[Call],
        packer: OutcomePacker,
        runner: CallRunner,
        commits: Committer,
        callers: Callers,
        outbox: Outbox,
        stager: Stager,
        resends: AwaitedResends,
        keyed: KeyedCalls,
        journaling: Journaling,
    ) -> None:
        self._runtime = runtime
        self._host = host
        self._state = host.state
        self._spec = spec
        self._receiver = receiver
        self.calls = calls
        self._log = calls.log
        self._outbox = outbox
        self._stager = stager
        self._packer = packer
        self._runner = runner
        self._commits = commits
        self._callers = callers
        self._resends = resends
        self._keyed = keyed
        self._journaling = journaling
        self._written = False
        """Whether a call of the batch may have changed the instance."""
        self._background_at_s = 0.0
        self._is_moving = False
        self._warned = False
        self._quick: set[str] = set()
        """The methods whose last call took less than `QUICK_US`."""
        for key, begun in calls.log.begun.items.items():
            message: Any = decode(begun.push)
            calls.recover(Call(message, begun.payload, begun.caller), CallKey(key))
        receiver.close_callbacks.append(callers.closed.append)

    @property
    def instance(self) -> Any:
        return self._runner.methods.instance

    def release(self) -> None:
        """Keeps the instance. It may live on in another process, so its finalisers must not clean up after it."""

    @property
    def has_background_tasks(self) -> bool:
        return self._runner.loop is not None and self._runner.loop.has_tasks

    # --- receiving ---------------------------------------------------------------------------------------------------

    def dispatch(self, link: Link, message: PushActorTask, payload: Any) -> None:
        self._host.put_back((link, message, payload))
        self.serve()

    def serve(self) -> None:
        host = self._host
        state = self._state
        self._run_recovered()
        while not state.exit_reason:
            item = host.next_call()
            if item is None:
                self._idle()
                continue
            link, message, payload = item
            if link is None:
                host.put_back(item)
                break
            if message.task_id:
                self._on_call(link, message, payload)
            elif message.method == RECEIVED:
                self._callers.on_received(link, payload)
            elif message.method == RESUME:
                self.stage()
                self._callers.on_resume(link, message, payload)
                self._drop_blocked()
            del item, payload
        self.stage()
        if state.exit_reason and not state.exit_code:
            self._wait_for_outgoing()

    def _idle(self) -> None:
        host = self._host
        calls = self.calls
        callers = self._callers
        if calls.blocked.methods:
            self._review_blocked()
        if self._is_unawaited():
            host.poll(LINGER_S)
            if self._receiver.pending:
                return
        is_lone = len(calls.batch) == 1 or (len(calls.batch) == 2 and not calls.batch[0].message.num_returns)
        if is_lone and (len(self._log.state) < LARGE_STATE_BYTES or not self._written):
            self._answer_at_once()
        elif calls.batch:
            self.stage()
        if self._outbox.due or self._runner.changed:
            self._stage_between_calls()
        if callers.closed:
            self._retire_channels()
        if callers.check_at_s is not None:
            callers.check()
        if self._state.exit_reason:
            return
        if calls.is_committing:
            host.poll(0)
            if self._receiver.pending:
                return
            self._commits.settle(SETTLE_S)
            if self._state.exit_reason or callers.closed or (self._state.cancelled and self._review_blocked()):
                return  # that poll may have taken the wakeup
        host.flush()
        if not (self._receiver.pending or self._outbox.due):
            self._wait_for_calls()

    def _is_unawaited(self) -> bool:
        batch = self.calls.batch
        return len(batch) == 1 and not batch[0].message.num_returns

    def _wait_for_calls(self) -> None:
        runner = self._runner
        if runner.loop is None and self._callers.check_at_s is None and not self.calls.blocked.methods:
            self._host.poll(-1)
            return
        deadline = self.calls.blocked.next_deadline()
        times = [self._callers.check_at_s, deadline and deadline[0], self._background_at_s if runner.changed else None]
        due_s = min([at_s for at_s in times if at_s is not None], default=None)
        timeout_s = None if due_s is None else min(max(0.0, due_s - system.monotonic()), 3600.0)
        if runner.loop is not None and runner.loop.may_have_work:
            runner.run_in_background(timeout_s)
            timeout_s = 0.0
        self._host.poll(-1 if timeout_s is None else timeout_s)

    def _answer_at_once(self) -> None:
        """Commits a lone call and reads the acknowledgement in this thread, which saves waking the loop's."""
        reactor = self._runtime.reactor
        reactor.close_gate()
        try:
            self.stage()
            self._commits.settle(SETTLE_S)
        finally:
            reactor.open_gate()

    def _retire_channels(self) -> None:
        closed = self._callers.closed
        with self._receiver.reactor.lock:  # a channel's last calls are queued before it closes
            links = [] if self._receiver.pending else [closed.popleft() for _ in range(len(closed))]
        for link in links:
            self._callers.retire(link)
        self._drop_blocked()

    def _on_call(self, link: Link, message: PushActorTask, payload: Any) -> None:
        host = self._host
        if host.deferred.backlogs:
            _borrowed = host.deferred.admit(link, message, payload, "")
            if _borrowed is None:
                return
        if link.tag is STALE:
            host.drop_call(message)
            return
        if self._state.cancelled and message.task_id in self._state.cancelled:
            host.reply_cancelled(link, message)
            return
        if message.rerun:
            self.stage()  # The batch may have its first attempt.
        calls = self.calls
        call = Call(message, payload, link.tag or NO_CALLER, link=link)
        admission = calls.admit(call, link.peer.worker_id)
        if admission is RUN:
            if calls.batch and not self._may_join(message):
                self.stage()
            self._run(call, False)
        else:
            self._on_repeated_call(call, admission)
        if calls.blocked.methods:
            self._resume_blocked()

    def _on_repeated_call(self, call: Call, admission: Admission) -> None:
        if admission is Admission.STAGE_FIRST:
            self.stage()
            if self._state.exit_code:
                return
            admission = self.calls.admit(call, call.link.peer.worker_id)
        if admission is RUN:
            self._run(call, False)
        elif admission is Admission.REPEAT_KEYED_REPLY:
            self._keyed.repeat(call)
            self._exit_if_asked(call)
            if len(self.calls.batch) >= BATCH_MAX or self.calls.batch_bytes > BATCH_BYTES_MAX:
                self.stage()
        elif admission is Admission.REPEAT_REPLY:
            self.stage()
            with self._runtime.lock:
                self.calls.stage_duplicate(call)
                self._commits.commit()
            self._exit_if_asked(call)
        elif admission is Admission.AWAIT_RESEND:
            with self._runtime.lock:
                self._resends.add(call)
        elif admission is Admission.REFUSE:
            self.calls.skip(call, unavailable(self._spec, LOST_WITH_CALLER))
        else:
            self._run_alone(call)

    def _may_join(self, message: PushActorTask) -> bool:
        calls = self.calls
        if message.method not in self._quick or message.deps or calls.batch_bytes > BATCH_BYTES_MAX:
            return False
        if len(calls.batch) >= BATCH_MAX:
            return False
        alike = len(calls.batch) if message.method == calls.batch[-1].message.method else 0
        if alike + len(self._receiver.pending) > MANY_CALLS or self._is_unawaited():
            return True
        return len(self._log.state) > LARGE_STATE_BYTES and self._runner.logged is None

    # --- running -----------------------------------------------------------------------------------------------------

    def _run(self, call: Call, again: bool) -> None:
        """Runs a call. It stays RUNNING only if the process is about to crash."""
        calls = self.calls
        message = call.message
        reads = message.method in calls.read_only
        is_first = bool(message.caller or (message.key and not reads)) and self._prepare_journal(call)
        calls.start(call)
        try:
            request = self._runner.run(call, again, reads)
        except ArgumentsPendingError:
            if self._host.deferred.defer(call.link, message, call.payload, ""):
                calls.drop(call)  # It arrives again when its arguments have been reconstructed.
                self._outbox.on_withdrawn(call)
                return
            request = self._runner.run(call, True, reads)
        if self._state.exit_code:
            return
        if request is not None:
            if isinstance(request, Block):
                self._block(call, request)
                return
            self._expire(request.task_id)
            call.reply = NONE
        if self._outbox.logic.earlier and call.was_invoked:
            self._fail_if_strayed(call)
        if call.work_us < QUICK_US:
            self._quick.add(message.method)
        else:
            self._quick.discard(message.method)
        if call.expected and call.was_invoked:
            self._journaling.check_outcome(call)
        if not (reads or call.repeats) or call.expected or self._runner.changed:
            self._written = True
        elif reads and self._is_plain_read(call):
            self._answer_read(call)
            return
        calls.on_returned(call, sum(value.size for value in call.large.values()) if call.large else 0)
        if type(call.reply) is Reply:
            self._exit_if_asked(call)
        if is_first := is_first and call.was_invoked:
            self._journaling.invoked.add(message.method)
            self._runner.logged = None
        if call.large or is_first or self._outbox.logic.withheld:  # A later call that waits would release these calls.
            self._outbox.on_returned()
            self.stage()

    def _prepare_journal(self, call: Call) -> bool:
        """Stages what the journal must have before a call that it may get. Returns whether the call is the first of its
        method, which has a pickled state before and after it."""
        is_first = call.message.method not in self._journaling.invoked
        if self._journaling.must_stage_first(call) or is_first:
            self.stage()
        if is_first and (self._log.calls or not self._stager.has_pickled) and not self._state.exit_code:
            with suppress(SerializationError):  # The call itself then fails for it.
                self._stager.save(snapshot=True)
        self._journaling.has_calls = True
        return is_first

    def _fail_if_strayed(self, call: Call) -> None:
        if calls := self._outbox.unrepeated(call):
            name = self._runner.methods.name(call.message.method)
            error = strayed(name, calls)
            log.warning("%s", error)  # Its caller may be gone.
            self._packer.fail(call, error, name, final=True)
            self._runner.logged = None

    def _is_plain_read(self, call: Call) -> bool:
        """Whether a read-only call needs nothing in the log. A durable caller must get the same reply each time."""
        if type(call.reply) is not bytes or len(self.calls.batch) > 1 or call.message.key or call.from_log:
            return False
        if self._outbox.logic.unfinished and self._outbox.has_unstaged_ends():
            return False
        return not (call.stored_key or self._commits.registering or self._outbox.logic.uncommitted)

    def _answer_read(self, call: Call) -> None:
        receiver = self._receiver
        receiver.flush_output()
        with self._runtime.lock:
            self._commits.answer_read(call)
        self._outbox.on_withdrawn(call)
        if not receiver.pending or not receiver.flush_scheduled:
            receiver.flush_channels()
        if receiver.pending:
            receiver.schedule_flush()  # the next call may be long

    def _exit_if_asked(self, call: Call) -> None:
        if type(call.reply) is Reply and call.reply.exits:
            self._state.retire(self._state.exit_reason or "the task called sys.exit")

    def _run_recovered(self) -> None:
        while self.calls.recovered and not self._state.exit_reason:
            self._run_alone(self.calls.recovered[0])

    def _run_alone(self, call: Call) -> None:
        task_id = call.message.task_id
        lock = self._runtime.lock
        self.stage()
        if self._log.suspects.get(task_id, 0) >= CRASHES_MAX + (call.from_log and not call.message.attempt):
            name = self._runner.methods.name(call.message.method)
            error = WorkerCrashedError()
            error.args = (  # without the advice for tasks
                f"the process of the durable actor died each time it ran this call of {name} ({CRASHES_MAX} times in a "
                "row, with no other call). The call has had no effect on the state, and the actor serves other calls. "
                "Look for a crash in the method, or a lack of memory.",
            )
            self.calls.skip(call, Reply(error=error_payload(error)))
        elif not self._state.exit_reason:
            with lock:
                self._log.suspect(task_id)
                self._commits.commit()
            self._commits.settle()
            self._run(call, call.from_log)
        self.stage(cleared=task_id)
        if not self._state.exit_code:
            self._commits.settle()  # a crash in the next call must not count against this one

    # --- blocked calls ------------------------------------------------------------------------------------------------

    def _block(self, call: Call, request: Block) -> None:
        deadline_s = None if request.timeout_s is None else system.monotonic() + request.timeout_s
        superseded = self.calls.block(call, deadline_s)
        if superseded is not None:
            self._host.drop_call(superseded.message)
        self._outbox.on_withdrawn(call)

    def _resume_blocked(self) -> None:
        progress = True
        while progress and not self._state.exit_reason:
            progress = False
            for call in self.calls.blocked.oldest():
                if call.state is not BLOCKED or self._state.exit_code:  # The call before it has changed that.
                    continue
                if call.link.closed:  # without a channel, it would take an item for no one
                    self._drop(call)
                else:
                    self._run(call, True)
                if call.state is not BLOCKED:
                    progress = True

    def _review_blocked(self) -> bool:
        """Ends the blocked calls that are cancelled or have timed out. Returns whether there are replies to stage."""
        calls = self.calls
        for task_id in sorted(self._state.cancelled.copy()):
            if (call := calls.blocked.get(task_id)) is not None:
                calls.drop(call)
                self._host.reply_cancelled(call.link, call.message)
        while (deadline := calls.blocked.next_deadline()) is not None and deadline[0] <= system.monotonic():
            self._expire(deadline[1])
        return bool(calls.batch)

    def _expire(self, task_id: bytes) -> None:
        call = self.calls.blocked.get(task_id)
        if call is not None:
            self.calls.skip(call, NONE)

    def _drop_blocked(self) -> None:
        """Drops the blocked calls of channels that are no longer served. Live callers send them again."""
        for call in self.calls.blocked.all():
            if call.link.tag is STALE:
                self._drop(call)

    def _drop(self, call: Call) -> None:
        self.calls.drop(call)
        self._host.drop_call(call.message)

    # --- staging -----------------------------------------------------------------------------------------------------

    def stage(self, cleared: bytes = b"") -> None:
        """Puts the batch's effect into the log and commits. A crashing process stages nothing."""
        if self._state.exit_code or not (self.calls.batch or cleared):
            return
        written, self._written = self._written, False
        try:
            if written or self._runner.changed:
                self._stager.save(cleared)
            else:
                self._stager.save_unchanged(cleared)
        except SerializationError as error:
            self._undo(error, cleared)
        if self._stager.channels_changed:
            self._stager.channels_changed = False
            self._drop_blocked()

    def _stage_between_calls(self) -> None:
        """Stages what background tasks have changed, and the outgoing calls that have begun or ended."""
        outbox = self._outbox
        started_s = system.monotonic()
        due, outbox.due = outbox.due, False
        if self._state.exit_code:
            return
        if not self._runner.changed:
            self._stager.save_unchanged()
        elif due or outbox.logic.uncommitted or started_s >= self._background_at_s:
            try:
                self._stager.save(snapshot=True)
            except SerializationError as error:
                self._runner.logged = None
                if not self._warned:
                    self._warned = True
                    log.warning(
                        "a crash would lose what a background task of this durable actor has changed, because %s", error
                    )
            now_s = system.monotonic()
            self._background_at_s = now_s + max(BACKGROUND_PAUSE_S, BACKGROUND_PAUSE_FACTOR * (now_s - started_s))

    def _undo(self, error: SerializationError, cleared: bytes) -> None:
        """Returns to the last staged state, and fails the call after which the state could not be saved."""
        self._outbox.roll_back()
        with self._runtime.lock:
            undone = self.calls.roll_back()
        try:
            self._runner.restore(self._log)
        except FtrayError as failure:
            log.warning("%s", failure)
            self._state.exit_code = 1
            self._state.exit_reason = f"{ROLLBACK_FAILED}: {failure}"
            return
        if len(undone) > 1:
            for call in undone:
                if not self._state.exit_code:
                    self._run(call, True)
                    self.stage()
            return
        for call in undone:
            unsaved = SerializationError(f"{error} The call has had no effect on the state.", error.path)
            self._packer.fail(call, unsaved, self._runner.methods.name(call.message.method), final=True)
            self.calls.skip(call, call.reply)
        self._stager.save_unchanged(cleared)

    # --- the rest of `ActorMode` -------------------------------------------------------------------------------------

    def finish(self) -> None:
        if not self._is_moving:
            self._run_recovered()
        self.stage()
        if (self._log.calls or self._runner.changed) and not self._state.exit_code:
            try:
                self._stager.save(snapshot=True)  # the next incarnation then replays nothing
            except SerializationError:
                pass  # the log is as good
        if not self._state.exit_code:
            self._wait_for_outgoing()

    def _wait_for_outgoing(self) -> None:
        """Waits a limited time for the calls that the actor has made. The unfinished calls of an actor that ends are
        lost with it. Those of one that moves would run again."""
        outbox = self._outbox
        commits = self._commits
        commits.settle()
        is_dropped = not (self._is_moving or self._state.exit_reason)  # Without a handle, no callee can wait for it.
        unfinished = outbox.wait_for_unfinished(MOVE_WAIT_S if self._is_moving else EXIT_WAIT_S, is_dropped)
        if outbox.logic.ended:
            self._stager.save_unchanged()
            commits.settle()
        if self._is_moving:
            self._warn_of_repeated([task for task in unfinished if _may_run_only_once(task)])
        elif unfinished:
            log.warning(
                "the durable actor %s is ending, and has waited the limit of %.0f s for its unfinished calls. %d are "
                "left, such as a call of %s, and may be lost. Keep the actor's handle until they have ended, or let a "
                "method wait for them",
                self._spec.class_name,
                EXIT_WAIT_S,
                len(unfinished),
                unfinished[0].function.name,
            )

    def _warn_of_repeated(self, tasks: list[TaskRecord]) -> None:
        if tasks:
            log.warning(
                "the durable actor %s is moving to another process, and has waited the limit of %.0f s for its "
                "unfinished calls. %d that allow no retry are left, such as a call of %s. They are sent again, and may "
                "take effect twice. Make them idempotent, or make the callee a durable actor",
                self._spec.class_name,
                MOVE_WAIT_S,
                len(tasks),
                tasks[0].function.name,
            )

    def running(self) -> Iterable[bytes]:
        return self.calls.started_ids()

    def drop_queued(self) -> None:
        """Calls are queued only in the receiver."""
        self._is_moving = True

    def cancel(self, task_id: bytes) -> bool:
        context = self._runner.context
        if context is not None and context.task_id == task_id:
            context.cancelled = True
            return True
        if task_id in self.calls.blocked.methods:
            self._host.wake()
            return True
        found = self._host.remove_call(task_id)
        if found is not None:
            self._host.reply_cancelled(*found)
        return found is not None or task_id in self.running()


def _may_run_only_once(task: TaskRecord) -> bool:
    """Whether a second run is harmful as far as ftray knows: nothing deduplicates it, and no retry was allowed."""
    return not (task.key or task.has_node_retry)
