"""The caller's part in the rule for repeated calls. `durable/log/journal.py` has the callee's.

Role: shell, in every driver and worker, and not under the lock unless noted. It gives tasks, actors and calls of
durable actors their ancestry (`wire/ancestry.py`), and tells the callees which of this process's tasks may run again.

Rules
- A task that has had several attempts always counts as one that may run again, since one of them may be running.
- A thread without a context works for the running task or serial call.
"""

from __future__ import annotations

import sys
from collections import OrderedDict
from collections.abc import Callable, Container, Iterable
from functools import partial
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from ftray.base import system
from ftray.base.wire.ancestry import (
    Caller,
    Kind,
    Level,
    Series,
    Skip,
    ancestry_of,
    encode,
    last_level,
    levels_of,
    up_to,
)
from ftray.base.wire.messages import PeerHello
from ftray.exceptions import RepeatedCallError
from ftray.features.durable.caller.attempt_ends import check_end, report_error
from ftray.features.durable.caller.attempts import Attempt, own_ancestry
from ftray.features.durable.caller.block_threads import current_block, pass_blocks_to_threads
from ftray.features.durable.caller.call_digests import digest_of_call, digest_of_payload
from ftray.features.durable.caller.journal_queries import MayRunAgain
from ftray.features.durable.caller.object_names import name_of
from ftray.owner.features import Feature
from ftray.owner.shell.rpc.peers import Reply
from ftray.owner.shell.runtime.context import TaskContext, current_task
from ftray.owner.shell.runtime.waiting import Answer
from ftray.owner.tasks.records import TaskRecord
from ftray.owner.tasks.states import ENDED

if TYPE_CHECKING:
    from ftray.owner.features import Push
    from ftray.owner.shell.owner import Owner
    from ftray.worker.execution.state import WorkerState

REPEATED_MAX = 100_000
_Later = Callable[[Callable[[], None]], None]


class Repetitions(Feature):
    """`worker()` returns the state of this worker, or None in a driver."""

    def __init__(self, owner: Owner, worker: Callable[[], WorkerState | None]) -> None:
        self.owner = owner
        self._runtime = owner.runtime
        self._worker = worker
        self._name_of = partial(name_of, owner)
        self._repeated: OrderedDict[bytes, None] = OrderedDict()
        self._taken: set[bytes] = set()
        """The items of this process's blocks, until their queues have finished them."""
        self.job_identity = b""
        self.is_job_restarted = False
        self._outgoing: Container[bytes] = ()
        self._when_committed: _Later | None = None
        self._on_end: dict[bytes, list[Callable[[], None]]] = {}
        self.watched = self._on_end.keys()
        owner.peers.serve(MayRunAgain, self._on_may_run_again)

    # --- ancestries ---------------------------------------------------------------------------------------------------

    def begin_job(self, identity: bytes, supervisor: bytes, is_restart: bool) -> None:
        """Makes this driver one start of a job that may be restarted."""
        self.job_identity = identity
        self.is_job_restarted = is_restart
        context = self._runtime.root_context
        level = Level(b"", identity, context.prefix, Kind.JOB, supervisor, "", is_restart)
        context.repetition = Attempt(encode(level), context)
        context.ancestry = None

    def in_durable_actor(self, outgoing: Container[bytes], when_committed: _Later) -> None:
        """`outgoing` has the tasks and calls that the actor's next incarnation may submit again."""
        self._outgoing = outgoing
        self._when_committed = when_committed

    def ancestry_in(self, context: TaskContext) -> bytes:
        """What to give a new task or actor. A submission calls this if `context.ancestry` is None."""
        attempt = self.attempt_in(context)
        if attempt is context.repetition and not context.has_blocks:
            context.ancestry = attempt.ancestry
        return attempt.ancestry

    def attempt_in(self, context: TaskContext) -> Attempt:
        if context.has_blocks and (block := current_block.get()) and block.context is context and block.item_id:
            return block
        return self._attempt_outside_blocks(context)

    def _attempt_outside_blocks(self, context: TaskContext) -> Attempt:
        attempt: Attempt | None = context.repetition
        if attempt is not None:
            return attempt
        worker = self._worker()
        if worker is not None and context.call is None and not context.actor_id:
            return self._attempt_of_thread(worker, context)
        attempt = context.repetition = Attempt(b"" if worker is None else own_ancestry(worker, context), context)
        return attempt

    def _attempt_of_thread(self, worker: WorkerState, context: TaskContext) -> Attempt:
        if (running := worker.context) is None or running.call is None:
            return Attempt(b"" if worker.creation is None else worker.creation.ancestry, context)
        own = self.attempt_in(running)
        position = running.prefix + running.counter().to_bytes(4, "little")
        attempt = Attempt(own.ancestry and ancestry_of(Level(own.ancestry, position, position)), running)
        attempt.callees = own.callees
        attempt.calls = own.calls
        return attempt

    def describe(self, context: TaskContext, callee: bytes, task: TaskRecord, args: Any, kwargs: Any) -> Attempt | None:
        """Gives a call of a durable actor its caller and its mark, unless that caller cannot run again. The attempt
        that it returns must get the submitted call."""
        task.is_journaled = True
        attempt = self.attempt_in(context)
        if not (attempt.caller or (attempt.ancestry and self._introduce(attempt))) or callee in attempt.taken_from:
            return None
        if task.deps:  # The callee hashes their values.
            positions = {position for position, _ in task.deps}
            args = tuple(None if at in positions else value for at, value in enumerate(args))
            kwargs = {name: value for name, value in kwargs.items() if name not in positions}
        digest = digest_of_call(f"{task.method} {task.num_returns}", args, kwargs, self._name_of)
        task.ancestry = b"%b%b%c" % (attempt.caller, digest, attempt.is_cleanup or sys.exception() is not None)
        return attempt

    def _introduce(self, attempt: Attempt) -> bool:
        context = attempt.context
        levels = levels_of(attempt.ancestry)
        ancestry = attempt.ancestry
        if (method := next((x for x in levels if x.kind is Kind.METHOD and x.run == context.prefix), None)) is not None:
            levels = levels[: levels.index(method)]  # The actor's own log has the calls of its methods.
            ancestry = up_to(ancestry, levels[-1].run) if levels else b""
        if all(level.kind is Kind.ONCE for level in levels):
            return False
        is_named = attempt.is_own and levels[-1].kind is not Kind.ITEM
        name = (context.function_name, digest_of_payload(bytes(context.call[1]))) if is_named and context.call else ()
        attempt.caller = encode(Caller(ancestry, *name))
        attempt.is_cleanup = any(level.is_cleanup for level in levels)
        attempt.is_below_repeated = any(level.is_repeated for level in levels)
        if attempt.is_below_repeated and (worker := self._worker()) is not None:
            worker.announces_returns = True
        return True

    def on_durable_handle(self, actor_id: bytes) -> None:
        """A later attempt may have to ask this actor at its end, even if it makes no call."""
        context = current_task.get() or self._runtime.root_context
        if context.call is not None or context.repetition is not None:
            self.attempt_in(context).callees[actor_id] = None

    def on_checkpointed(self, context: TaskContext, series: Series, ticket: int, name: str) -> None:
        """A checkpointed call begins. The handles among its arguments have seen it as a plain task."""
        earlier, context.repetition = context.repetition, None
        context.checkpoint = series, ticket, name
        context.ancestry = None
        if earlier is not None:
            self.attempt_in(context).callees = earlier.callees
        if (worker := self._worker()) is not None and series.is_resumed:
            worker.announces_returns = True

    # --- saved progress -----------------------------------------------------------------------------------------------

    def on_progress_loaded(self, context: TaskContext, name: object, skips: tuple[Skip, ...]) -> None:
        """Leaves out the calls of earlier attempts that a saved value covers."""
        attempt = self.attempt_in(context)
        if name in attempt.starts or not (attempt.ancestry and attempt.is_own):
            return
        attempt.starts[name] = context.counter(), skips
        if skips:
            level = last_level(attempt.ancestry)
            attempt.ancestry = encode(replace(level, skips=(*level.skips, *skips)))
            attempt.caller = b""
            context.ancestry = None

    def position(self, context: TaskContext, name: object) -> tuple[Skip, ...]:
        """The calls that a value covers if it is saved now."""
        start, earlier = self.attempt_in(context).starts.setdefault(name, (-1, ()))
        end = context.counter()
        return (*earlier, (context.prefix, start, end)) if end > start + 1 else earlier

    def wait_for_calls(self, attempt: Attempt, timeout_s: float | None) -> bool:
        """Waits until an attempt's calls have been answered, so that no crash can lose them."""
        deadline_s = None if timeout_s is None else system.monotonic() + timeout_s
        for call in reversed(attempt.unfinished()):
            answer = Answer()
            with self._runtime.lock:
                if call.state is ENDED:
                    continue
                self._on_end.setdefault(call.task_id, []).append(partial(answer.give, None))
                self._runtime.flush()
            left_s = None if deadline_s is None else max(0.0, deadline_s - system.monotonic())
            if not self.owner.objects.block(answer.waiter, left_s):
                return False
        return True

    def on_task_ended(self, task: TaskRecord) -> None:
        for then in self._on_end.pop(task.task_id, ()):
            then()

    # --- the consumers of queues --------------------------------------------------------------------------------------

    def on_consuming(self, creator: bytes) -> TaskContext:
        """A consumer that runs again goes on with other items, so its calls repeat none from now on. Only the levels
        stay whose next attempt would create the queue anew: `creator` is the run that has created it."""
        context = current_task.get() or self._runtime.root_context
        if context.call is None and (worker := self._worker()) is not None and worker.context is not None:
            context = worker.context if worker.context.call is not None else context
        if context.repetition is None or context.repetition.creator != creator:
            own = context.repetition or self._attempt_outside_blocks(context)
            if (ancestry := up_to(own.ancestry, creator)) != own.ancestry:
                own = Attempt(ancestry, context, is_own=False)
            own.creator = creator
            context.repetition = own
            context.ancestry = None
        return context

    def begin_block(
        self, creator: bytes, queue_id: bytes, serial: int, delivery: int
    ) -> tuple[Attempt, Attempt | None]:
        """Lets the work on an item repeat that of its earlier deliveries. Returns the block, and the outer one."""
        runtime = self._runtime
        item_id = queue_id + serial.to_bytes(8, "big")
        consumer = self.on_consuming(creator)
        run = consumer.prefix + consumer.counter().to_bytes(4, "little")
        accepts = consumer.call is not None and consumer.call[0].accepts_differences
        owner = runtime.worker_id, runtime.endpoint
        level = Level(consumer.repetition.ancestry, item_id, run, Kind.ITEM, *owner, delivery > 0, accepts)
        self._taken.add(item_id)
        context = runtime.context()
        context.has_blocks = True
        context.ancestry = None
        if (outer := current_block.get()) is not None and queue_id not in outer.taken_from:
            outer.taken_from += (queue_id,)
        current_block.set(block := Attempt(ancestry_of(level), context))
        block.item_id = item_id
        pass_blocks_to_threads()
        return block, outer

    def settle_block(self, block: Attempt, raised: BaseException | None) -> RepeatedCallError | None:
        """Reports what a block has `raised`. For one that has succeeded, it waits for the calls, and returns the error
        if the block has left one out."""
        if raised is not None:
            report_error(self.owner, block, raised)
            return None
        self.wait_for_calls(block, None)
        try:
            check_end(self.owner, block, "the block of an item of a queue")
        except RepeatedCallError as error:
            return error
        return None

    def end_block(self, block: Attempt, outer: Attempt | None, may_repeat: bool, finish_id: bytes) -> None:
        """`may_repeat`: the item has had another block, or will have. `finish_id` is the call that finishes it."""
        current_block.set(outer)
        item_id, block.item_id = block.item_id, b""
        with self._runtime.lock:
            if may_repeat:
                self.note_repeated(item_id)
            if (finish := self._runtime.state.tasks.by_id.get(finish_id)) is not None:
                self._on_end[finish_id] = [partial(self._on_finish_ended, finish, item_id)]
            else:
                self._taken.discard(item_id)

    def _on_finish_ended(self, finish: TaskRecord, item_id: bytes) -> None:
        if not finish.cancelled:
            self._taken.discard(item_id)

    # --- the end of an attempt ----------------------------------------------------------------------------------------

    def before_call_returns(self, message: Push, is_cut_short: bool) -> None:
        context = current_task.get()
        if context is not None and context.call is not None and not (message.accepts_differences or is_cut_short):
            if context.attempt or context.checkpoint or context.repetition is not None:
                check_end(self.owner, self.attempt_in(context), context.function_name)

    def before_call_raises(self, error: BaseException) -> None:
        if (context := current_task.get()) is not None and context.repetition is not None:
            report_error(self.owner, context.repetition, error)

    def check_job(self, reused: dict[str, int]) -> None:
        """`reused` counts the checkpoints that the job has reused, by function. Raises RepeatedCallError."""
        if (attempt := self._runtime.root_context.repetition) is not None:
            check_end(self.owner, attempt, "the job", reused)

    # --- the owner's answers, under the lock --------------------------------------------------------------------------

    def on_task_changed(self, task_id: bytes) -> None:
        if (task := self._runtime.state.tasks.by_id.get(task_id)) is not None and (task.attempt or task.last_attempt):
            self.note_repeated(task.key or task_id)

    def note_repeated(self, level_id: bytes) -> None:
        self._repeated[level_id] = None
        if len(self._repeated) > REPEATED_MAX:
            self._repeated.popitem(last=False)

    def _on_may_run_again(self, peer: PeerHello, query: MayRunAgain, reply: Reply) -> None:
        is_unknown = query.are_items and self._runtime.is_successor
        answer = bytes(is_unknown or self._may_run_again(level_id) for level_id in query.level_ids)
        if self._when_committed is not None:
            self._when_committed(partial(reply, answer))
        else:
            reply(None if query.is_for_actor else answer)

    def _may_run_again(self, level_id: bytes) -> bool:
        state = self._runtime.state
        places: Iterable[Container[bytes]] = (
            self._repeated,
            self._taken,
            self._outgoing,
            state.tasks.by_id,
            state.reconstruction.lineage.tasks,
        )
        return any(level_id in place for place in places) or self._runtime.features.is_rebuilding()
