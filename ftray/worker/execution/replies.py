"""Turns a task's result or exception into the reply to its owner.

Role: shell, in workers. Small values are sent in the reply; large ones are written to the node's store first. If the
task keeps references, its reply waits until they are registered (`ownership/references.py`).

Rules: all returns are serialised before any is written or handed off. The channels' lock is taken after the core's.
"""

from __future__ import annotations

from types import AsyncGeneratorType, GeneratorType
from typing import TYPE_CHECKING, Any

from ftray import system
from ftray.exceptions import ActorExit, SerializationError
from ftray.ids import return_id
from ftray.serialization.codec import Serialized, serialize
from ftray.serialization.errors import task_error_payload
from ftray.wire.messages import (
    IN_STORE,
    INLINE,
    Message,
    PushActorTask,
    PushTask,
    Ref,
    TaskDone,
    TaskFailed,
    TaskReturns,
    TasksReturned,
    Value,
)
from ftray.wire.reactor import Link
from ftray.worker.execution.generators import Generators, yields_returns
from ftray.worker.execution.owned_state import Owning
from ftray.worker.execution.task_events import bare
from ftray.worker.runtime.fork_guard import end_child
from ftray.worker.runtime.waiting import Waiter, block

DEFERRED_WAIT_MS = 10_000.0
"""How long an exiting worker waits for the registrations that hold back a reply, which is lost otherwise."""
HANDOFF_WAIT_MS = 1_000.0
"""The same for the acknowledgement of returned references. Without it a successor takes them over."""
WAITING_BYTES_MAX = 16 << 20
"""Above this backlog to a caller that is not reading, values over `SMALL_BYTES` go into the store."""
SMALL_BYTES = 1024
MAX_CALLS = "its function has run max_calls times"

if TYPE_CHECKING:
    from ftray.worker.execution.executor import Executor


def _serialize_all(results: list[Any]) -> list[Serialized]:
    """Raises SerializationError, which names the return value if there are several."""
    try:
        return [serialize(item, "return value") for item in results]
    except SerializationError:
        if len(results) == 1:
            raise
        for index, item in enumerate(results):
            serialize(item, f"return value {index}")
        raise


class Replies:
    """Builds, defers and sends the replies to tasks and actor calls."""

    def __init__(self, executor: Executor) -> None:
        self.executor = executor
        self.core = executor.core
        self.reactor = executor.reactor
        self.deferred: dict[Any, tuple[Link, Message, Any]] = {}
        """Replies that wait for registrations, by task and attempt; under the core's lock."""
        self.generators = Generators(self)
        self.keeps_events = executor.core.runtime.config.task_events_max > 0
        self.note_event = executor.events.append
        self.exits = False
        """The worker exits after the next reply: its function has reached `max_calls`."""
        self.owning = Owning(executor)
        self.stays = False
        """The exit is voluntary, so it waits until others no longer need what this worker owns."""
        self.lent = self.owning.lent

    def succeed(self, link: Link, message: PushTask | PushActorTask, result: Any, started: float, held: bool) -> None:
        """Serialises the result and replies."""
        core = self.core
        count = message.num_returns
        if count < 0 or (count > 1 and type(result) is not tuple and yields_returns(message, result)):
            self.generators.run(link, message, result, started, held)
            return
        if self.exits:
            self.leave_after()
        if count == 1:
            try:
                serialized = serialize(result, "return value")
            except SerializationError as error:
                raise self._no_generator(result, error) from None
            size = serialized.size
            small = size <= SMALL_BYTES or (
                size <= core.runtime.config.inline_bytes_max and len(link.out) < WAITING_BYTES_MAX
            )
            if small and not serialized.refs and not self.exits:
                result = None
                data = serialized.to_bytes()
                work_us = int((system.perf_counter() - started) * 1e6)
                self.reply(link, message, TaskDone(message.task_id, work_us), data, held)
                return
            results = [result]
        elif count == 0:
            results = []
        else:
            if (
                not isinstance(result, tuple | list)
                and hasattr(result, "__iter__")
                and not isinstance(result, str | bytes)
            ):
                result = list(result)
            if not isinstance(result, tuple | list):
                raise ValueError(
                    f"num_returns is {count}, but the task returned one {type(result).__name__}: return a tuple or "
                    f"list of {count} values"
                )
            if len(result) != count:
                raise ValueError(f"num_returns is {count}, but the task returned {len(result)} values")
            results = list(result)
        result = None
        parts: list[bytes] = []
        kept: list[tuple[Any, list[bytes]]] = []
        limit = core.runtime.config.inline_bytes_max if len(link.out) < WAITING_BYTES_MAX else SMALL_BYTES
        room = core.runtime.config.frame_bytes_max
        # Serialise all before writing any, and write all before handing any off. Otherwise a failure, or an interrupt
        # while the store frees space, would leak the holds of the others.
        packed = _serialize_all(results)
        sizes = tuple([serialized.size for serialized in packed if not serialized.refs])
        if len(sizes) == len(packed) and max(sizes, default=0) <= limit and sum(sizes) <= room:
            results.clear()
            parts = [serialized.to_bytes() for serialized in packed]
            work_us = int((system.perf_counter() - started) * 1e6)
            answer = TaskReturns(message.task_id, work_us, (), sizes, self.exits)
            self.reply(link, message, answer, b"".join(parts), held)
            return
        values: list[Value] = []
        for index, serialized in enumerate(packed):
            refs: tuple[Ref, ...] = ()
            if serialized.refs:
                refs = tuple(ref.wire() for ref in serialized.refs)
                kept.append(((message.task_id, message.attempt, index), [ref.object_id for ref in refs]))
            if serialized.size <= min(limit, room):
                data = serialized.to_bytes()
                room -= len(data)
                parts.append(data)
                values.append(Value(INLINE, len(data), b"", refs))
            else:
                object_id = return_id(message.task_id, index)
                core.objects.write(
                    object_id, serialized, link.peer.worker_id, False, message.attempt, link.peer.node_id
                )
                values.append(Value(IN_STORE, serialized.size, core.runtime.node_id, refs))
        if kept:
            with core.runtime.lock:
                core.runtime.process_releases()
                if not link.closed and link.peer.worker_id not in core.liveness.dead:  # else the holds leak
                    for token, ids in kept:
                        core.runtime.table.hand_off(token, ids, link.peer.worker_id)
            held = True
        results.clear()
        packed.clear()
        serialized = None  # type: ignore[assignment]
        work_us = int((system.perf_counter() - started) * 1e6)
        answer = TaskReturns(message.task_id, work_us, tuple(values), exits=self.exits)
        self.reply(link, message, answer, b"".join(parts), held)

    def fail(
        self, link: Link, message: PushTask | PushActorTask, error: BaseException, started: float, held: bool, name: str
    ) -> None:
        """Packs the exception and replies."""
        executor = self.executor
        if executor.forked:
            end_child(error)
        if self.exits:
            self.leave_after()
        exits = self.exits or isinstance(error, SystemExit | ActorExit)
        cancelled = bool(executor.cancelled) and message.task_id in executor.cancelled
        if cancelled:
            payload = b""  # the owner creates the error
        else:
            payload = task_error_payload(error, name, system.getpid(), self.core.runtime.node_id.hex())
        mro = tuple(f"{c.__module__}.{c.__qualname__}" for c in type(error).__mro__)
        BaseException.with_traceback(error, None)  # its class may forbid setting attributes
        work_us = int((system.perf_counter() - started) * 1e6)
        answer = TaskFailed(message.task_id, work_us, exits, mro, cancelled)
        if message.num_returns < 0:
            answer.yielded = self.generators.yielded.pop((message.task_id, message.attempt), 0)
        self.reply(link, message, answer, payload, held)
        if exits and not self.exits:
            self.stays = True
            executor.exiting = "exit_actor was called" if isinstance(error, ActorExit) else "the task called sys.exit"

    def cancelled(self, link: Link, message: PushTask | PushActorTask) -> None:
        """Replies to a task or call that was cancelled before it started."""
        self.reply(link, message, TaskFailed(message.task_id, 0, cancelled=True), b"", False)

    @staticmethod
    def _no_generator(result: Any, error: SerializationError) -> Exception:
        """The error for a single result that cannot be pickled: a generator needs another `num_returns`."""
        if not isinstance(result, GeneratorType | AsyncGeneratorType):
            return error
        return TypeError(
            f"num_returns is 1, but the task returned the generator {result.__name__}, which cannot be sent: use "
            'num_returns="streaming" to get its items one by one, or return a list'
        )

    def leave_after(self) -> None:
        """Retires the worker after this reply."""
        self.stays = True
        self.executor.exiting = MAX_CALLS

    def finish(self) -> None:
        """Before exit, waits a bounded time for deferred replies and the acknowledgement of their references. A worker
        that exits voluntarily stays as long as others need what it owns."""
        core = self.core
        if self.stays and self.executor.actor is None:
            self.owning.stay()
        began_ms = core.runtime.reactor.now_ms()
        while self.deferred or core.runtime.table._handoffs:
            if core.runtime.reactor.now_ms() - began_ms >= (DEFERRED_WAIT_MS if self.deferred else HANDOFF_WAIT_MS):
                break
            block(core.runtime.reactor, Waiter(1), 0.005)
        with core.runtime.lock:
            core.submitter.leave()

    def _await_deferred(self) -> None:
        reactor = self.core.runtime.reactor
        deadline_ms = reactor.now_ms() + DEFERRED_WAIT_MS
        while self.deferred and reactor.now_ms() < deadline_ms:
            block(reactor, Waiter(1), 0.005)

    def reply(self, link: Link, message: PushTask | PushActorTask, answer: Message, payload: bytes, held: bool) -> None:
        """Queues a reply; one that must wait for registrations is sent by `may_reply`."""
        if self.keeps_events and type(answer) is not TasksReturned:
            kept = bare(message) if message.deps else message
            failed = type(answer) is TaskFailed
            self.note_event((kept, answer.work_us, failed, system.perf_counter(), system.get_ident()))  # type: ignore[attr-defined]
        if self.executor.cancelled:
            self.executor.cancelled.discard(message.task_id)
        if self.deferred and self.executor.actor is None and getattr(answer, "exits", False):
            self._await_deferred()  # after this reply the owner treats all unanswered tasks as unstarted
        if held:
            core = self.core
            token = (message.task_id, message.attempt)
            with core.runtime.lock:
                core.runtime.process_releases()
                if not self.owning.said and self.owning.owns():
                    self.owning.say()
                self.deferred[token] = (link, answer, payload)
                may = core.runtime.table.end_task(token)
                core.runtime.flush()
                if not may:
                    return
                if self.deferred.pop(token, None) is None:
                    return
        elif self.lent and not self.owning.said:
            with self.core.runtime.lock:
                self.owning.say()
        with self.reactor.lock:
            link.send(answer, payload)

    def may_reply(self, token: Any) -> None:
        """Sends a deferred reply once the task's kept references are registered. Under the core's lock."""
        reply = self.deferred.pop(token, None)
        if reply is not None:
            link, answer, payload = reply
            with self.reactor.lock:
                link.send(answer, payload)
                self.reactor.flush_dirty()
