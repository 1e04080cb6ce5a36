"""Turns the outcome of a durable call into a reply that can be stored, and a stored reply into messages.

Role: shell, in the actor's worker.

Rules:
- A large value is left out of the reply, in `Call.large`, until its call is staged (`large_results.py`). It may share
  memory with the state, so no other call may run before that.
- A generator runs to its end before any item is sent. Its frame cannot be saved, so only the whole call can be atomic.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from types import GeneratorType
from typing import Any

from ftray.base import system
from ftray.base.serialization.codec import Serialized, serialize
from ftray.base.serialization.errors import readable, task_error_payload
from ftray.base.wire import messages as m
from ftray.base.wire.messages import IN_STORE, INLINE, Message, Value
from ftray.base.wire.reactor import Link
from ftray.exceptions import ActorExit, SerializationError
from ftray.features.durable.log.call_table import IncomingCall
from ftray.features.durable.log.journal_holders import Holder
from ftray.features.durable.log.records import OVERHEAD_BYTES, Reply
from ftray.features.durable.value_digests import digest_of
from ftray.owner.tasks.retries import class_names
from ftray.worker.execution.generators import close_quietly, iterate, only_value, yields_returns
from ftray.worker.execution.results import split_returns

ITEMS_MAX = 1_000_000
_UNSET: Any = None


class Call(IncomingCall, eq=False):
    """A call with the fields that only the shells use."""

    link: Link = _UNSET
    """The channel that has carried the call. A call from the log has none."""
    large: dict[int, Serialized] | None = None
    """By index: the values that the reply leaves out until the call is staged."""
    digests: list[bytes] | None = None
    """The digests of each value and of the error, if the call is logged."""
    work_us: int = 0
    holder: Holder = _UNSET
    """The caller in the journal, if the message names one."""
    has_rivals: bool = False
    digest: bytes = b""
    """As in `JournalEntry`; empty if the call gets none."""
    repeats: bytes = b""
    """The key of the journal's entry whose outcome it gets."""
    expected: bytes = b""
    """The digest of that outcome, if the entry has no more of it. The call then runs."""
    has_submitted: bool = False
    """Whether the method has made calls, tasks or objects, or has asked for its id to send a request."""
    has_only_read: bool = False
    """Whether the method's code shows that it has changed nothing."""


class OutcomePacker:
    """Sets a call's `reply`, `refs` and `digests`. `bytes_max` limits the values of one call."""

    def __init__(self, node_id: bytes, inline_bytes_max: int, bytes_max: int) -> None:
        self._inline_bytes_max = min(inline_bytes_max, bytes_max)
        self._node_id = node_id
        self._bytes_max = bytes_max

    def succeed(self, call: Call, result: Any, is_cancelled: Callable[[], bool]) -> None:
        """Sets the reply of a call that has returned. Raises a generator's error, or the reason why the result cannot
        be sent."""
        message = call.message
        count = message.num_returns
        if count == 1:
            if type(result) is GeneratorType:
                result = only_value(result)
            serialized = serialize(result, "return value")
            if serialized.refs or serialized.size > self._inline_bytes_max:
                self._add(call, Reply(), result, serialized, 0)
                return
            call.reply = serialized.to_bytes()
            if call.digests is not None:
                call.digests.append(digest_of(result))
        elif count < 0 or yields_returns(message, result):
            iterator = iterate(result, message)
            try:
                self._drain(call, iterator, is_cancelled)
            finally:
                close_quietly(iterator)
        else:
            call.reply = reply = Reply()
            size = 0
            for index, value in enumerate(split_returns(result, count) if count else ()):
                size = self._add(call, reply, value, serialize(value, f"return value {index}"), size)

    def _drain(self, call: Call, iterator: Iterator[Any], is_cancelled: Callable[[], bool]) -> None:
        call.reply = reply = Reply(yielded=True)
        count = call.message.num_returns
        size = 0
        for index, item in enumerate(iterator):
            if index == count:
                raise ValueError(f"num_returns is {count}, but the task yielded more values")
            if index == ITEMS_MAX:
                raise ValueError(
                    f"a generator of a durable actor runs to its end before its items are sent, and this one has "
                    f"yielded {ITEMS_MAX:,}: split it into several calls"
                )
            size = self._add(call, reply, item, serialize(item, f"item {index}"), size)
            if is_cancelled():
                call.digests = None  # a replay would not stop here
                return
        if len(reply.values) < count:
            raise ValueError(f"num_returns is {count}, but the task yielded {len(reply.values)}")

    def _add(self, call: Call, reply: Reply, value: Any, serialized: Serialized, size: int) -> int:
        """Appends a value to those of `size` bytes, and returns the new size."""
        size += serialized.size + OVERHEAD_BYTES
        if size > self._bytes_max:
            raise SerializationError(
                f"the results of one call of a durable actor are over the limit of {self._bytes_max >> 20} MiB. "
                "Store large values with ftray.put, and return their references."
            )
        if serialized.refs:
            reply.refs[len(reply.values)] = tuple(ref.wire() for ref in serialized.refs)
            call.refs = call.refs or []
            call.refs += serialized.refs
        elif call.digests is not None:
            call.digests.append(digest_of(value))
        if serialized.size > self._inline_bytes_max and not reply.yielded:
            call.large = call.large or {}
            call.large[len(reply.values)] = serialized
            reply.values.append(b"")
        else:
            reply.values.append(serialized.to_bytes())
        call.reply = reply
        return size

    def fail(self, call: Call, error: BaseException, name: str, final: bool = False) -> None:
        """Keeps what a generator has yielded, unless the error is `final`, which is never retried either."""
        reply = call.reply
        error = readable(error)
        if final or not isinstance(reply, Reply) or not reply.yielded:
            call.reply = reply = Reply()
            call.refs = None
            call.large = None
        elif len(reply.values) == call.message.num_returns:  # The last return carries the error.
            reply.values.pop()
            reply.refs.pop(len(reply.values), None)
        reply.error = task_error_payload(error, name, system.getpid(), self._node_id)
        reply.mro = () if final else class_names(error)
        reply.exits = isinstance(error, SystemExit | ActorExit)
        BaseException.with_traceback(error, None)
        if call.digests is not None:
            call.digests.append(digest_of(type(error).__name__))


def messages_of(call: Call, reply: Reply) -> tuple[list[tuple[Message, bytes]], Message, bytes]:
    """A generator's items, and the final message with its payload."""
    message = call.message
    task_id = message.task_id
    values = [Value(INLINE, len(data), b"", reply.refs.get(index, ())) for index, data in enumerate(reply.values)]
    for index, (node_id, size) in reply.stored.items():
        values[index] = Value(IN_STORE, size, node_id, values[index].refs)
    if reply.error is None and not reply.yielded:
        return [], m.TaskReturns(task_id, call.work_us, tuple(values)), b"".join(reply.values)
    items: list[tuple[Message, bytes]] = [
        (m.TaskYield(task_id, message.attempt, index, value), reply.values[index]) for index, value in enumerate(values)
    ]
    if reply.error is None:
        return items, m.TaskReturns(task_id, call.work_us, (), yielded=len(items)), b""
    return items, m.TaskFailed(task_id, call.work_us, reply.exits, reply.mro), reply.error
