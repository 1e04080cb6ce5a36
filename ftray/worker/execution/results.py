"""Turns a task's result or exception into the reply to its owner.

Role: shell, in workers. Small values are sent in the reply; large ones are written to the node's store first.

Rule: all returns are serialised before any is written or handed off.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from pickle import dumps
from types import GeneratorType
from typing import Any

from ftray.base import system
from ftray.base.ids import return_id, value_id_of
from ftray.base.serialization.codec import Serialized, serialize
from ftray.base.serialization.digests import digest_of, is_regular
from ftray.base.serialization.errors import readable, task_error_payload
from ftray.base.serialization.reductions import PROTOCOL
from ftray.base.wire.messages import IN_STORE, INLINE, PushTask, Ref, TaskDone, TaskFailed, TaskReturns, Value
from ftray.base.wire.reactor import Link
from ftray.base.wire.task_messages import MAY_SLICE, SLICED
from ftray.base.wire.values import SLICE
from ftray.exceptions import (
    ActorExit,
    SerializationError,
    TaskCancelledError,
    TaskError,
    UsageValueError,
    UserCodeException,
    WorkerCrashedError,
)
from ftray.owner.shell.objects.access import ObjectAccess
from ftray.owner.shell.rpc.liveness import Liveness
from ftray.owner.shell.runtime.fork_guard import end_child
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.tasks.retries import LACKS_ITEMS
from ftray.worker.execution.attempt_values import describe, digests_of_puts, restored
from ftray.worker.execution.generators import GeneratorRunner, only_value, yields_returns
from ftray.worker.execution.replies import MAX_CALLS, ReplySender
from ftray.worker.execution.state import Push, WorkerState

BACKLOG_BYTES_MAX = 16 << 20
"""Above this backlog to a caller that is not reading, values over `SMALL_BYTES` go into the store."""
SMALL_BYTES = 1024
_NUMBERS = frozenset((type(None), bool, int, float))
_STRINGS = frozenset((str, bytes))
"""A small value of these types is packed as its pickle. Bypassing `serialize` saves three calls for each result."""


def _serialize_all(results: list[Any], may_be_compared: bool) -> list[Serialized]:
    """Raises SerializationError, which names the return value if there are several."""
    try:
        return [serialize(item, "return value", may_be_compared) for item in results]
    except SerializationError:
        if len(results) == 1:
            raise
        for index, item in enumerate(results):
            serialize(item, f"return value {index}")
        raise


def split_returns(result: Any, count: int) -> list[Any]:
    """The values of a task with several returns. Raises ValueError."""
    if not isinstance(result, tuple | list) and hasattr(result, "__iter__") and not isinstance(result, str | bytes):
        result = list(result)
    if not isinstance(result, tuple | list):
        raise UsageValueError(
            f"num_returns is {count}, but the task returned one {type(result).__name__}: return a tuple or "
            f"list of {count} values"
        )
    if len(result) != count:
        raise ValueError(f"num_returns is {count}, but the task returned {len(result)} values")
    return list(result)


class ResultWriter:
    """Builds the replies to tasks and actor calls. `held`: the task was begun in the reference table."""

    def __init__(
        self,
        runtime: Runtime,
        state: WorkerState,
        replies: ReplySender,
        generators: GeneratorRunner,
        objects: ObjectAccess,
        liveness: Liveness,
    ) -> None:
        self._runtime = runtime
        self._state = state
        self._replies = replies
        self._generators = generators
        self._objects = objects
        self._liveness = liveness

    def succeed(self, link: Link, message: Push, result: Any, started: float, held: bool) -> None:
        """Serialises the result and replies."""
        runtime = self._runtime
        state = self._state
        if runtime.features.watches_all:
            runtime.features.on_value_returned(message, -1, result)
            runtime.features.on_task_ran(message, started, False)
        count = message.num_returns
        if count < 0 or (count > 1 and type(result) is not tuple and yields_returns(message, result)):
            self._generators.run(link, message, result, started, held)
            return
        if message.attempt or state.announces_returns:
            if count == 1 and type(result) is GeneratorType:
                result = only_value(result)
            runtime.features.before_call_returns(message, False)
            if result is not None and type(message) is PushTask and message.lacks_items:
                raise WorkerCrashedError(LACKS_ITEMS)
        if state.last_task:
            state.retire(MAX_CALLS)
        elif (
            count == 1
            and (type(result) in _NUMBERS or (type(result) in _STRINGS and len(result) < SMALL_BYTES))
            and len(data := dumps(result, PROTOCOL)) <= SMALL_BYTES
        ):
            work_us = int((system.perf_counter() - started) * 1e6)
            self._replies.send(link, message, TaskDone(message.task_id, work_us), data, held)
            return
        if count == 1:
            if type(result) is GeneratorType:
                result = only_value(result)
            serialized = serialize(result, "return value", may_be_compared=True)
            if message.attempt:
                serialized = restored(self._objects, message, 0, result, serialized)
            size = serialized.size
            small = size <= SMALL_BYTES or (
                size <= runtime.config.inline_bytes_max and len(link.out) < BACKLOG_BYTES_MAX
            )
            if message.attempt and not is_regular(result):
                small = False  # It needs a digest, like several such values below.
            if small and not serialized.refs and not state.last_task:
                result = None
                data = serialized.to_bytes()
                work_us = int((system.perf_counter() - started) * 1e6)
                self._replies.send(link, message, TaskDone(message.task_id, work_us), data, held)
                return
            results = [result]
        elif count == 0:
            results = []
        else:
            results = split_returns(result, count)
        result = None
        parts: list[bytes] = []
        kept: dict[int, tuple[Ref, ...]] = {}
        limit = runtime.config.inline_bytes_max if len(link.out) < BACKLOG_BYTES_MAX else SMALL_BYTES
        frame_bytes = runtime.config.frame_bytes_max
        needs_digests = self._objects.needs_digests(message, link.peer)
        # Serialise all before writing any, and write all before handing any off. Otherwise a failure, or an interrupt
        # while the store frees space, would leak the holds of the others.
        packed = [serialized] if count == 1 else _serialize_all(results, needs_digests)
        if message.attempt and count > 1:
            packed = [restored(self._objects, message, i, results[i], each) for i, each in enumerate(packed)]
        sliced: Collection[int] = ()
        if type(message) is PushTask and message.slices in (MAY_SLICE, SLICED):
            from ftray.worker.execution.slicing import slice_returns  # few workers need it

            sliced, container = slice_returns(packed, message.slices, runtime.config.inline_bytes_max)
            if container is not None:
                packed.append(container)
                del container
        sizes = tuple([serialized.size for serialized in packed if not serialized.refs])
        are_inline = len(sizes) == len(packed) == count and max(sizes, default=0) <= limit and sum(sizes) <= frame_bytes
        # An earlier attempt may have stored a value that is inline now.
        if are_inline and (not message.attempt or all(map(is_regular, results))):
            results.clear()
            parts = [serialized.to_bytes() for serialized in packed]
            work_us = int((system.perf_counter() - started) * 1e6)
            reply = TaskReturns(message.task_id, work_us, (), sizes, state.last_task)
            self._replies.send(link, message, reply, b"".join(parts), held)
            return
        may_be_compared = count > 1 or packed[0].size > limit or message.attempt
        is_compared = may_be_compared and needs_digests
        values: list[Value] = []
        try:
            for index, serialized in enumerate(packed):
                refs: tuple[Ref, ...] = ()
                if serialized.refs:
                    refs = kept[index] = tuple(ref.wire() for ref in serialized.refs)
                if index in sliced:
                    values.append(Value(SLICE, serialized.size))
                elif serialized.size <= min(limit, frame_bytes) and index < count:
                    data = serialized.to_bytes()
                    frame_bytes -= len(data)
                    parts.append(data)
                    values.append(Value(INLINE, len(data), b"", refs))
                else:
                    object_id = return_id(message.task_id, index)
                    values.append(self._objects.write_result(object_id, serialized, link.peer, message.attempt))
                    values[-1].refs = refs
            if is_compared:
                self._add_digests(message, values, results, packed)
        except BaseException:
            self._abandon(message.task_id, values)
            raise
        if kept:
            with runtime.lock:
                runtime.process_releases()
                if not link.closed and link.peer.worker_id not in self._liveness.dead:  # else the holds leak
                    self._replies.hand_off(message, kept, link.peer)
            held = True
        results.clear()
        packed.clear()
        serialized = None  # type: ignore[assignment]
        work_us = int((system.perf_counter() - started) * 1e6)
        reply = TaskReturns(message.task_id, work_us, tuple(values), exits=state.last_task)
        reply.store_bytes, reply.store_used = self._objects.store_report()
        self._replies.send(link, message, reply, b"".join(parts), held)

    def _add_digests(self, message: Push, values: list[Value], results: list[Any], packed: list[Serialized]) -> None:
        """Hashes the stored and the irregular returns. Other slices get their checksums; their container comes last."""
        has_container = len(packed) > len(results)
        for value, result, serialized in zip(values, results, packed):
            if value.kind == IN_STORE and not has_container:
                describe(self._objects, message, value, result, serialized)
            elif value.kind == IN_STORE or not is_regular(result):
                value.digest = digest_of(result, serialized, digests_of_puts(self._objects, message, serialized))
        if has_container:
            container: Any = packed[-1]
            slices = [(x, checksum) for x, checksum in zip(values, container.checksums()) if x.kind == SLICE]
            for value, checksum in slices:
                value.digest = value.digest or checksum
            values[-1].digest = abs(hash(tuple(value.digest for value, _ in slices)))

    def _abandon(self, task_id: bytes, values: list[Value]) -> None:
        stored = [(index, each.attempt) for index, each in enumerate(values) if each.kind == IN_STORE]
        if written := tuple(value_id_of(return_id(task_id, index), attempt) for index, attempt in stored):
            self._objects.abandon(written)

    def fail(self, link: Link, message: Push, error: BaseException, started: float, held: bool, name: str) -> None:
        """Packs the exception and replies."""
        runtime = self._runtime
        state = self._state
        error = readable(error)
        if runtime.features.watches_all:
            runtime.features.on_task_ran(message, started, True)
        if state.forked:
            end_child(error)
        with suppress(KeyboardInterrupt, TaskCancelledError):  # The owner learns of a cancellation from the reply.
            runtime.features.before_call_raises(error)
        if state.last_task:
            state.retire(MAX_CALLS)
        exits = state.last_task or isinstance(error, SystemExit | ActorExit)
        cancelled = bool(state.cancelled) and message.task_id in state.cancelled
        if cancelled:
            payload = b""  # the owner creates the error
        else:
            payload = task_error_payload(error, name, system.getpid(), runtime.node_id.hex())
        classes = type(error).__mro__
        if isinstance(error, UserCodeException) and not isinstance(error, TaskError) and error.__cause__ is not None:
            classes += type(error.__cause__).__mro__
        mro = tuple(f"{c.__module__}.{c.__qualname__}" for c in classes)
        BaseException.with_traceback(error, None)  # its class may forbid setting attributes
        work_us = int((system.perf_counter() - started) * 1e6)
        reply = TaskFailed(message.task_id, work_us, exits, mro, cancelled)
        self._replies.send(link, message, reply, payload, held)
        if exits and not state.last_task:
            state.retire("exit_actor was called" if isinstance(error, ActorExit) else "the task called sys.exit")
