"""Commits the calls and tasks that a durable actor makes, and sends those that were withheld.

Role: shell around `durable/log/outgoing_calls.py`, which has the rules. Methods run under the runtime's lock unless
noted. The main thread stages calls between methods. Any thread may release them early: one that waits for a result, or
the timer, for a method that waits in some way that ftray does not see.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any

import msgspec

from ftray.base import system
from ftray.base.ids import task_id_of
from ftray.base.wire.ancestry import Kind, Level, ancestry_of, last_level
from ftray.base.wire.durable_calls import with_key
from ftray.base.wire.messages import PeerHello, Ref, encode
from ftray.exceptions import SerializationError
from ftray.features.durable.actor.commits import Committer
from ftray.features.durable.actor.earlier_results import EarlierResults
from ftray.features.durable.actor.early_arguments import EarlyArguments
from ftray.features.durable.actor.matching import CallMatcher
from ftray.features.durable.actor.origins import Origins
from ftray.features.durable.actor.outcomes import Call
from ftray.features.durable.actor.references import LogReferences
from ftray.features.durable.actor.shared_results import SharedResults
from ftray.features.durable.actor.tracked_results import TrackedResults
from ftray.features.durable.actor.used_results import UsedResults
from ftray.features.durable.caller.journal_queries import HasChanged, ask_actor
from ftray.features.durable.caller.keeping import KeptReferences, borrower_id_of
from ftray.features.durable.caller.receipts import Receipts
from ftray.features.durable.caller.recorder import ActorOptions
from ftray.features.durable.caller.repetitions import Repetitions
from ftray.features.durable.log.call_states import SKIPPED
from ftray.features.durable.log.call_table import CallTable
from ftray.features.durable.log.outgoing_calls import (
    EARLY_BYTES_MAX,
    Forecast,
    Outgoing,
    OutgoingCalls,
    Phase,
    Plan,
    Step,
)
from ftray.features.durable.log.records import BegunCall, EarlyCall, OutgoingCall
from ftray.features.succession.logic.lineage_transfer import pack_task
from ftray.owner.features import Feature
from ftray.owner.lineage.table import ALL_RETURNS, LineageEntry
from ftray.owner.shell.objects.access import ObjectAccess
from ftray.owner.shell.objects.refs import ObjectRef
from ftray.owner.shell.rpc.function_table import FunctionTable
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.shell.runtime.waiting import Answer, Waiter, block
from ftray.owner.shell.submission.actor_submitter import ActorSubmitter
from ftray.owner.shell.submission.cancellation import TaskCanceller
from ftray.owner.shell.submission.task_submitter import TaskSubmitter
from ftray.owner.tasks.actor_calls import ALIVE
from ftray.owner.tasks.records import TaskRecord
from ftray.owner.tasks.states import DEFERRED, ENDED

log = logging.getLogger("ftray.durable")

WITHHOLD_S = 1.0
"""The longest time for which a call is withheld while the method that made it runs."""
REVIEW_MS = 5.0
"""How long the end of a call may wait for a commit that happens anyway."""
EXIT_POLL_S = 0.02
SHARE_OF_STATE_BUDGET = 8
"""The unfinished calls may take this fraction of `held_state_bytes_max`."""


class Submitted:
    """The shell's part of an outgoing call."""

    __slots__ = ("former", "former_results", "owner", "payload", "refs", "task", "waits")

    def __init__(self, task: TaskRecord, payload: bytes, refs: list[ObjectRef[Any]], owner: tuple[bytes, str]) -> None:
        self.task = task
        self.payload = payload
        self.owner = owner
        """The worker id and the endpoint of the process that has submitted the call."""
        self.refs = refs
        """References to the objects in `task.pinned_ids`. The callee's handle among them keeps the channel open for the
        acknowledgement."""
        self.former: tuple[Ref, ...] = ()
        """The call's task ids and owners in earlier incarnations."""
        self.former_results: list[ObjectRef[Any]] = []
        self.waits = 1
        """How many events must precede the call's end: see `Outbox.on_ended`."""


class Outbox(Feature):
    """Records the calls that the actor makes, as its `CallRecorder`. `wake` makes the main thread look at `due`."""

    watches_all = True

    def __init__(
        self,
        runtime: Runtime,
        incoming: CallTable[Call],
        commits: Committer,
        references: LogReferences,
        renamed: Mapping[bytes, bytes],
        objects: ObjectAccess,
        functions: FunctionTable,
        submitter: TaskSubmitter,
        actors: ActorSubmitter,
        canceller: TaskCanceller,
        receipts: Receipts,
        repetitions: Repetitions,
        actor_id: bytes,
        class_name: str,
        kept: KeptReferences,
        wake: Callable[[], None],
    ) -> None:
        self._runtime = runtime
        self._incoming = incoming
        self._log = incoming.log
        self._commits = commits
        self._references = references
        self._objects = objects
        self._functions = functions
        self._early = EarlyArguments(self._log, kept, commits)
        self._submitter = submitter
        self._actors = actors
        self._canceller = canceller
        self._receipts = receipts
        self.actor_id = actor_id
        self.epoch = self._log.epoch
        self._class_name = class_name
        self._wake = wake
        self._bytes_max = runtime.config.held_state_bytes_max // SHARE_OF_STATE_BUDGET
        self.logic: OutgoingCalls[Submitted] = OutgoingCalls(self._log, self._bytes_max)
        self._origins = Origins(runtime, objects, references, actors.calls, renamed)
        self._tracked = TrackedResults(runtime)
        self._used = UsedResults(
            runtime, objects, self._log, commits, kept, self._origins, self._tracked, self.logic.unfinished
        )
        self._matcher = CallMatcher(runtime, objects, self.logic, commits, self._origins, self._used, renamed)
        self.shared = SharedResults(runtime, objects, self._log, commits, references, self._tracked, self.logic)
        self.earlier_results = EarlierResults(runtime, objects, self._log, commits, kept, self._origins, self._tracked)
        self.earlier_results.load()
        self.confirmed = False
        self.due = False
        """Whether there is something to stage, although no call has run."""
        self._withheld_since_s: float | None = None
        """When the running method made its first call."""
        self._is_staging = self._withhold_timer = self._review_timer = self._warned = False
        self._repetitions = repetitions
        repetitions.in_durable_actor(self.logic.calls, commits.commit_then)
        commits.on_committed(self._on_confirmed)

    def _on_confirmed(self) -> None:
        self.confirmed = True
        self._receipts.open_channels()

    def keys_for(self, actor_id: bytes) -> Iterable[bytes]:
        return self.logic.keys_for(actor_id)

    def logs_calls(self) -> bool:
        return True

    def saves_results(self, task: TaskRecord) -> bool:
        return True

    def outlives_exit(self, borrower: bytes, object_id: bytes) -> bool:
        return borrower == borrower_id_of(self.actor_id) and task_id_of(object_id) in self.logic.unfinished

    def forecast(self, keys: Iterable[bytes]) -> list[Forecast]:
        return self.logic.forecast(keys, lambda item: item.task.state is not ENDED)

    # --- calls -------------------------------------------------------------------------------------------------------

    def on_task_submitted(self, task: TaskRecord) -> None:
        """Gives a task an id that stays when the next incarnation submits it again."""
        if not task.ancestry or last_level(task.ancestry).kind is not Kind.STAND_IN:
            task.ancestry = ancestry_of(Level(task.ancestry, task.task_id, b"", Kind.STAND_IN, self.actor_id))

    def on_call_submitted(self, task: TaskRecord, payload: bytes) -> None:
        """Gives a call to a durable actor its key, and holds it back."""
        if task.actor.durable is None:
            return
        task.durable_caller = self.actor_id
        if task.key:  # it is restored
            return
        task.key = task.task_id
        task.awaits_commit = True
        if self._tracked.readable or (self._tracked.tasks and len(task.pinned_ids) > 1):
            self._origins.hash_queued()  # The records of read and passed results need names, under the lock.
        if len(task.pinned_ids) > 1 or self.logic.earlier:
            self._matcher.match(task, payload)

    def results_of_earlier_run(self, task: TaskRecord, payload: bytes) -> Any:
        if not self.earlier_results.refs:
            return None
        results = self.earlier_results.for_repeated(task, payload)
        return results[0] if len(results) == 1 else results or None

    def on_task_added(self, task: TaskRecord, payload: bytes) -> None:
        if task.key:
            self._used.on_durable_call(task)
        else:
            self._tracked.on_submitted(task)
        if task.task_id in self.logic.calls:  # it is restored
            return
        call = self.outgoing(task, payload)
        self._origins.on_submitted(task, payload)
        self.logic.add(call)
        if self._incoming.batch or not self._log.state:
            self._release_later()
        else:  # from a thread or a background task
            self.request_staging()

    def outgoing(self, task: TaskRecord, payload: bytes) -> Outgoing[Submitted]:
        for object_id in task.pinned_ids:
            self._runtime.table.add_local(object_id)
        refs: list[ObjectRef[Any]] = [ObjectRef(x, self._objects) for x in task.pinned_ids]
        item = Submitted(task, payload, refs, (self._runtime.worker_id, self._runtime.endpoint))
        actor_id = b"" if task.actor is None else task.actor.actor_id
        call = Outgoing(task.task_id, task.key, actor_id, len(payload), task.num_returns >= 0, item)
        call.function_id = task.function.function_id
        return call

    def on_task_ended(self, task: TaskRecord) -> None:
        if not task.rerun:
            self.on_ended(task.task_id)

    def on_ended(self, task_id: bytes) -> None:
        """Counts the end of a call. It is also called for each result under a former id, once the borrowers of that
        result no longer need the callee's reply."""
        self._early.on_ended(task_id)
        call = self.logic.calls.get(task_id)
        if call is None:
            return
        call.item.waits -= 1
        if call.item.waits > 0:
            return
        call.item.former_results = []
        if not call.key and task_id in self.logic.uncommitted:  # A durable callee repeats the references in its reply.
            self._origins.on_ended(call.item.task)
        if call.key:
            self._used.needs.pop(task_id, None)
        else:
            self._tracked.on_ended(task_id)
        if self.logic.end(task_id) is not None:
            self._acknowledge([(call.actor_id, call.key)])
            call.item.refs = []
            if self.shared.results:
                self.shared.forget((task_id,))
        elif self.logic.ended:
            self.review_soon()

    def on_shared(self, task_id: bytes) -> None:
        self.shared.on_shared(task_id)

    def before_cancel(self, task: TaskRecord) -> None:
        """Marks a call as cancelled in the log, because it may end only after the commit of the method that has
        cancelled it."""
        if (record := self._log.outgoing.items.get(task.task_id)) is not None and not record.cancelled:
            self._log.outgoing.set(task.task_id, msgspec.structs.replace(record, cancelled=True))

    def before_creating(self, actor_id: bytes, name: str) -> None:
        answer = Answer()
        with self._runtime.lock:
            self._log.children.set(actor_id, name.encode())
            self._commits.commit_then(partial(answer.give, None))
            if not self._incoming.batch:
                self.request_staging()
        block(self._runtime.reactor, answer.waiter, None)

    def before_showing_id(self, task_id: bytes) -> None:
        """Commits the call as begun, so that it runs again with this id, and a repetition gets its outcome."""
        call = next((x for x in self._incoming.batch[::-1] if x.message.task_id == task_id), None)
        if call is not None and (call.message.caller or call.idempotency_key):
            call.has_submitted = True
            answer = Answer()
            with self._runtime.lock:
                self._record_begun()
                self._commits.commit_then(partial(answer.give, None))
            block(self._runtime.reactor, answer.waiter, None)

    def on_exported(self, function_id: bytes, code: object, has_ticket: bool) -> None:
        self._origins.on_exported(function_id, code, has_ticket)

    def on_created(self, constructor: TaskRecord, payload: bytes, options: ActorOptions, is_private: bool) -> None:
        with self._runtime.lock:
            self._origins.on_submitted(constructor, payload, options)
            self._tracked.new_actors[constructor.task_id] = is_private and not self._reaches_lasting_actor(constructor)

    def _reaches_lasting_actor(self, task: TaskRecord) -> bool:
        """Whether a call goes to, or passes the handle of, an actor whose effects would outlast this attempt."""
        new_actors = self._tracked.new_actors
        return any(x in self._actors.calls and not new_actors.get(x) for x in self._tracked.producers_for(task))

    def kill_uncommitted_children(self) -> None:
        """Kills the named actors that uncommitted methods have created, which frees the names for the next run. Not
        under the lock."""
        for actor_id in list(self._log.children.items):
            self._actors.kill(actor_id, no_restart=True)

    def review_soon(self) -> None:
        if not self._review_timer:
            self._review_timer = True
            self._runtime.reactor.call_later(REVIEW_MS, self._on_review_timer)

    def _on_review_timer(self) -> None:
        self._review_timer = False
        if self.logic.ended or self._references.due:
            self.request_staging()

    def request_staging(self) -> None:
        self.due = True
        self._wake()

    # --- leaving early -----------------------------------------------------------------------------------------------

    def on_review(self, owner: PeerHello, object_ids: list[bytes]) -> None:
        self._early.on_review(owner, object_ids)

    def on_waiting(self, blocks: bool) -> None:
        """Releases the withheld calls early, because user code waits for a result. A background task that awaits a
        result lets the main thread commit the state with its call."""
        if self.logic.withheld and not self._is_staging and (blocks or self._incoming.batch or not self._log.state):
            with self._runtime.lock:
                self._release_early()

    def _release_later(self) -> None:
        if self._withheld_since_s is None:
            self._withheld_since_s = system.monotonic()
        if not self._withhold_timer:
            self._withhold_timer = True
            left_s = self._withheld_since_s + WITHHOLD_S - system.monotonic()
            self._runtime.reactor.call_later(max(0.0, left_s) * 1e3 + 1, self._on_withhold_timer)

    def _on_withhold_timer(self) -> None:
        self._withhold_timer = False
        since_s = self._withheld_since_s
        if since_s is not None and system.monotonic() < since_s + WITHHOLD_S:
            self._release_later()
        elif since_s is not None and not self._is_staging:
            self._release_early()

    def on_returned(self) -> None:
        """Stops the timer of the withheld calls when their method has returned, so that a slow save releases none. Not
        under the lock."""
        self._withheld_since_s = None

    def _release_early(self) -> None:
        if not self.logic.withheld:
            return
        self._withheld_since_s = None
        for outgoing in self.logic.withheld if self._matcher.calls else ():
            if not outgoing.ended:
                self._matcher.before_leaving(outgoing.task_id)
        step = self.logic.release_early(self._describe_early)
        self._record_begun()
        self._used.before_leaving_early([call.task_id for call in step.release])
        arguments = {x.task_id: x.item.refs[:-1] for x in step.release if x.phase is Phase.EARLY}  # not the handle
        self._early.keep(arguments, partial(self._on_committed, step))
        self._commits.commit()
        self._warn_of_limit()

    def _describe_early(self, item: Submitted) -> EarlyCall:
        early = self._matcher.describe(item.task, item.payload)
        if early.actor_id in self._tracked.new_actors:
            early.ends_with_attempt = not self._reaches_lasting_actor(item.task)
        if self._matcher.is_unsent(item.task):
            early.required_of = b""
        return early

    def _record_begun(self) -> None:
        """Adds the calls that have started since the last staging to the log, so that they run again after a crash."""
        begun = self._log.begun
        new = []
        for call in self._incoming.batch[::-1]:  # A copy, since the main thread changes the batch without the lock.
            if call.key in begun.items:
                break  # So are the calls before it.
            if call.state is not SKIPPED:
                new.append(call)
        for call in reversed(new):
            push = msgspec.structs.replace(call.message, method=with_key(call.message.method, call.idempotency_key))
            begun.set(call.key, BegunCall(call.caller, encode(push), bytes(call.payload)))

    def on_withdrawn(self, call: Call) -> None:
        """Forgets a call that has left the batch without an effect. In the main thread, without the lock."""
        if self._log.begun.items or self.logic.uncommitted:
            with self._runtime.lock:
                self._log.begun.remove(call.key)
        elif self._origins.in_use and not self._incoming.batch:
            with self._runtime.lock:
                self._origins.clear()
                self._used.on_staged()

    def unrepeated(self, call: Call) -> str:
        """Describes the calls that an earlier run of a method has made with an effect, and that this run has not. In
        the main thread, and not under the lock."""
        with self._runtime.lock:
            if self._matcher.calls:
                self._matcher.close()
            task_id = call.message.task_id
            lasting = [(key, early) for key, early in self.logic.earlier.items() if not early.ends_with_attempt]
            left = {key: early for key, early in lasting if early.required_of == task_id}
            for early in left.values():
                early.required_of = b""
        for key, early in () if call.message.accepts_differences else left.items():
            answer = Answer()
            with self._runtime.lock:
                ask_actor(self._repetitions.owner, early.actor_id, HasChanged(key), answer.give)
            block(self._runtime.reactor, answer.waiter, None)
            if answer.message != b"":  # An actor that has ended may have passed the effect on.
                return f"a call of {early.name}"
        return ""

    # --- staging, in the main thread ---------------------------------------------------------------------------------

    @property
    def has_changes(self) -> bool:
        logic = self.logic
        if logic.uncommitted or logic.ended or logic.withheld or logic.earlier or self._log.begun.items:
            return True
        return bool(logic.unfinished) and self.has_unstaged_ends()

    def has_unstaged_ends(self) -> bool:
        """Whether a method may have read a result that a crash would compute again. Not under the lock."""
        with self._runtime.lock:  # A result is readable just before its call ends.
            return bool(self.logic.ended)

    def check_room(self) -> None:
        """Raises SerializationError if a crash could lose some of the new calls. Not under the lock."""
        with self._runtime.lock:
            has_room = self.logic.has_room()
        if not has_room:
            raise SerializationError(
                f"the unfinished calls that the durable actor {self._class_name} has made are over the limit of "
                f"{self._bytes_max >> 20} MiB, so they cannot be saved with its state. Make fewer calls at a time, "
                "pass large arguments with ftray.put, or raise the setting held_state_bytes_max, of which they may "
                "take an eighth."
            )

    def plan(self) -> Plan[Submitted]:
        """Decides what the next commit has, and counts the references in it. Not under the lock."""
        with self._runtime.lock:
            self.due = False
            self._is_staging = True
            if self._matcher.calls:
                self._matcher.close()
            plan = self.logic.plan()
        self._references.add([ref for call in plan.recorded for ref in call.item.refs])
        self._references.on_finished([call.task_id for call in plan.finished])
        return plan

    def stage(self, plan: Plan[Submitted] | None) -> None:
        """Writes the plan to the log, in the same step as the effect of the batch of incoming calls."""
        self._is_staging = False
        self._withheld_since_s = None
        if self.logic.uncommitted:  # a thread has made them since the plan
            self.request_staging()
        if self._log.children.items:
            for actor_id in list(self._log.children.items):
                self._log.children.remove(actor_id)
        if self._log.begun.items:
            for incoming in self._incoming.batch:
                self._log.begun.remove(incoming.key)
        if self._origins.in_use and not self._log.begun.items:
            self._origins.clear()
        if self._tracked.ended or self._tracked.new_actors:
            self._used.on_staged()
        if self.earlier_results.refs and not self._log.begun.items:
            self.earlier_results.drop(self.logic.unfinished, self._matcher.reproduced, self._class_name)
            self._matcher.reproduced.clear()
        if plan is None:
            return
        if self.shared.results:
            self.shared.forget(call.task_id for call in plan.finished)
        recorded = self._log.outgoing.items
        refs = [ref for call in plan.finished if call.task_id in recorded for ref in call.item.refs]
        step = self.logic.stage(plan, _describe, self._functions.code_to_save)
        self._commits.release(self._references.remove(refs))
        self._commits.on_committed(partial(self._on_committed, step))
        for call in (*plan.recorded, *plan.unrecorded):
            call.item.payload = b""
        self._warn_of_limit()
        if lasting := [x for x in step.unmatched.values() if x.required_of and not x.ends_with_attempt]:
            self._warn_of_unmatched(lasting)

    def replace_restored(self, calls: list[Outgoing[Submitted]]) -> None:
        for call in calls:
            self._repetitions.note_repeated(call.item.former[0].object_id if call.item.former else call.task_id)
        self.logic.replace_restored(calls, _describe)
        self._release_later()

    def roll_back(self) -> None:
        """Discards the uncommitted calls, because the state that they belong to is discarded. Not under the lock."""
        self.earlier_results.load(without=self.logic.unfinished)
        with self._runtime.lock:
            self._used.roll_back()
            self.shared.forget(self.logic.uncommitted)
            self._matcher.close()
            self._origins.clear()
            for call in self.logic.roll_back():
                self._used.needs.pop(call.task_id, None)
                self.cancel(call.task_id)
            self._runtime.flush()
        self.kill_uncommitted_children()

    def cancel(self, task_id: bytes) -> None:
        self._canceller.cancel_task(task_id, False, False)

    def wait_for_unfinished(self, timeout_s: float, awaits_durable: bool) -> list[TaskRecord]:
        """Waits before the actor exits, and returns the calls that have not ended in time. With `awaits_durable`, the
        time begins anew while a call's durable callee is alive. Not under the lock."""
        deadline_s = system.monotonic() + timeout_s
        while True:
            with self._runtime.lock:
                calls = [x for x in self.logic.calls.values() if x.repeatable and x.actor_id != self.actor_id]
                unfinished = [x.item.task for x in calls if not x.ended]
                if awaits_durable and any(x.key and x.actor and x.actor.state == ALIVE for x in unfinished):
                    deadline_s = system.monotonic() + timeout_s
            if not unfinished or system.monotonic() >= deadline_s:
                return unfinished
            self._objects.block(Waiter(1), EXIT_POLL_S)

    # --- after a commit ----------------------------------------------------------------------------------------------

    def _on_committed(self, step: Step[Submitted]) -> None:
        callees = {}
        for call in step.release:
            task = call.item.task
            if call.task_id in self._matcher.to_examine:
                self._matcher.examine(call.task_id, partial(self._on_committed, Step([call])))
            elif call.task_id in self._used.needs:
                self._used.secure(task, partial(self._on_committed, Step([call])))
            elif task.actor is not None:
                task.awaits_commit = False
                callees[call.actor_id] = task.actor
            elif task.state is DEFERRED:
                self._submitter.start(task, call.item.payload)
        for calls in callees.values():
            self._actors.pump(calls)
        keys = [(call.actor_id, call.key) for call in step.finished]
        self._acknowledge(keys + [(early.actor_id, key) for key, early in step.unmatched.items()])
        for call in step.finished:
            call.item.refs = []
        self._runtime.tick_soon()
        self._runtime.flush()

    def _acknowledge(self, keys: list[tuple[bytes, bytes]]) -> None:
        for actor_id, key in keys:
            if key:
                self.logic.on_finished(actor_id, key)
                self._receipts.acknowledge(actor_id, key)
                self._early.on_acknowledged(key)

    # --- warnings ----------------------------------------------------------------------------------------------------

    def _warn_of_limit(self) -> None:
        if self.logic.over_limit and not self._warned:
            self._warned = True
            log.warning(
                "the calls that the durable actor %s has made are over the limit: %d MiB for unfinished ones, or %d "
                "MiB (about 100,000 calls) for those that one method makes to durable actors before it returns. After "
                "a crash, further ones may be lost or take effect twice. Make fewer calls at a time, or pass large "
                "arguments with ftray.put",
                self._class_name,
                self._bytes_max >> 20,
                EARLY_BYTES_MAX >> 20,
            )

    def _warn_of_unmatched(self, calls: list[EarlyCall]) -> None:
        more = f" and {len(calls) - 1} more" if len(calls) > 1 else ""
        log.warning(
            "the durable actor %s has sent a call of %s%s from a method that has failed for good, or from a background "
            "task that a restart has ended. That call may have taken effect, although the state of its sender lacks it",
            self._class_name,
            calls[0].name,
            more,
        )


def _describe(item: Submitted) -> OutgoingCall:
    task = item.task.for_lineage(tuple(ref.binary() for ref in item.refs))
    task.frame = b""
    task.args = item.payload
    task.durable_caller = b""  # It is this actor.
    packed = pack_task(LineageEntry(task.task_id, task, 0, (), ALL_RETURNS))
    actor_id = b"" if task.actor is None else task.actor.actor_id
    refs = tuple(ref.wire() for ref in item.refs)
    return OutgoingCall(packed, refs, task.key, actor_id, *item.owner, item.former, item.task.cancelled)
