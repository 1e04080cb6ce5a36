"""The blocks of `Queue.take`: context managers that take items, and then finish or release them.

Role: shell, in the consumer. `Block._begin` and `Block._end` are the only places where a block begins and ends.

Rules:
- The consumer numbers a block before it asks for items. So it can release the block after any error or interrupt,
  without knowing whether the queue has seen the request.
- A block is an attempt of its item, so its calls of durable actors take effect once (`durable/caller/repetitions.py`).
  It is finished only when they have been answered.
- The end of a block is sent at once, and not awaited. A consumer that dies before it arrives counts as having died in
  the block. The process's later operations on the queue follow it.

Rejected: waiting for the queue to confirm the end (two round trips for each item, and a block must tolerate its
repetition anyway); sending the end with the next `take` (there may be none).
"""

from __future__ import annotations

import traceback
from collections.abc import Awaitable, Callable
from functools import partial
from itertools import count
from types import TracebackType
from typing import NamedTuple, cast

from ftray.base import system
from ftray.base.wire.user_signals import raised_by_handler, uninterrupted, waits_interruptibly
from ftray.features.core import Core
from ftray.features.durable.caller.attempt_ends import describe_error
from ftray.features.durable.caller.attempts import Attempt
from ftray.owner.shell.runtime.coroutines import in_thread
from ftray.util.queue_contents import Taken

REASON_CHARS_MAX = 4_000


class Source(NamedTuple):
    """The operations of a queue's handle. Their first argument is the number of a block."""

    core: Core
    queue_id: bytes
    creator: bytes
    """The run that has created the queue; empty if another run could find it too."""
    take: Callable[[int, int, float | None], Taken | None]
    """Also takes the count and the timeout. Returns None if the queue stays empty."""
    take_async: Callable[[int, int, float | None], Awaitable[Taken | None]]
    finish: Callable[[int], bytes]
    """Returns the id of its call, if it makes one."""
    release: Callable[[int, str | None], None]
    empty: Callable[[], Exception]


class _Process:
    def __init__(self) -> None:
        self.numbers = count()


_process = system.process_local(_Process)


class Block[T]:
    """The result of `take` or `take_batch`, for one `with` or `async with` statement. `count` is None for `take`."""

    __slots__ = ("_attempt", "_count", "_number", "_outer", "_source", "_timeout", "is_repeated")

    def __init__(self, source: Source, count: int | None, timeout: float | None) -> None:
        self._source = source
        self._count = count
        self._timeout = timeout
        self._number: int | None = None
        self._attempt: Attempt | None = None
        self._outer: Attempt | None = None
        self.is_repeated = False
        """Whether an earlier block has failed with its items."""

    def __enter__(self) -> T:
        number = self._new_number()
        try:
            taken = self._source.take(number, self._count or 1, self._timeout)
            if taken is not None:
                return self._begin(taken)
        except BaseException as error:
            self._abandon(number, error)
            raise
        raise self._source.empty()

    async def __aenter__(self) -> T:
        number = self._new_number()
        try:
            taken = await self._source.take_async(number, self._count or 1, self._timeout)
            if taken is not None:
                return self._begin(taken)
        except BaseException as error:
            self._abandon(number, error)
            raise
        raise self._source.empty()

    @uninterrupted
    def __exit__(self, kind: object, error: BaseException | None, trace: TracebackType | None) -> None:
        strayed = None
        try:
            if self._needs_settling(error):
                strayed = self._settle(error)
        except BaseException as interrupt:
            self._end(interrupt)
            raise
        self._end(error, strayed)

    @uninterrupted
    async def __aexit__(self, kind: object, error: BaseException | None, trace: TracebackType | None) -> None:
        strayed = None
        try:
            if self._needs_settling(error):
                strayed = await in_thread(self._source.core.callbacks, partial(self._settle, error))
        except BaseException as interrupt:
            self._end(interrupt)
            raise
        self._end(error, strayed)

    def _new_number(self) -> int:
        if self._number is not None:
            raise RuntimeError("this result of `take` was used already. Call `take` again for each `with` statement")
        self._number = next(_process.numbers)
        return self._number

    def _begin(self, taken: Taken) -> T:
        items, ((serial, failed, _), *_) = taken
        self.is_repeated = failed > 0
        source = self._source
        if source.core.runtime.endpoint and not source.core.is_client:
            begun = source.core.repetitions.begin_block(source.creator, source.queue_id, serial, failed)
            self._attempt, self._outer = begun
        return cast(T, items[0] if self._count is None else items)

    def _needs_settling(self, error: BaseException | None) -> bool:
        if (attempt := self._attempt) is None:
            return False
        if error is not None:
            return describe_error(attempt, error) is not None
        return self.is_repeated or bool(attempt.calls and attempt.unfinished())

    @waits_interruptibly
    def _settle(self, error: BaseException | None) -> Exception | None:
        assert self._attempt is not None
        return self._source.core.repetitions.settle_block(self._attempt, error)

    def _end(self, error: BaseException | None, strayed: Exception | None = None) -> None:
        """An item whose block has strayed is finished, since a further delivery would only add further effects."""
        assert self._number is not None
        finish_id = b""
        may_repeat = True  # Also if `finish` raises, since it has then given the item back.
        try:
            if error is None:
                finish_id = self._source.finish(self._number)
                may_repeat = self.is_repeated
            else:
                self._source.release(self._number, _reason(error))
        finally:
            if self._attempt is not None:
                self._source.core.repetitions.end_block(self._attempt, self._outer, may_repeat, finish_id)
        if strayed is not None:
            raise strayed

    @uninterrupted
    def _abandon(self, number: int, error: BaseException) -> None:
        """Releases a block that has not begun. An interrupt costs no attempt. Other errors do, since an item that
        cannot be loaded would otherwise stay first for ever."""
        is_interrupt = raised_by_handler(error) or not isinstance(error, Exception)
        self._source.release(number, None if is_interrupt else _reason(error))


def _reason(error: BaseException) -> str:
    text = "".join(traceback.format_exception(error)).strip()
    return text if len(text) <= REASON_CHARS_MAX else f"...{text[-REASON_CHARS_MAX:]}"
