"""Bounds the time of requests to a checkpoint directory, and makes many at once.

Role: shell. A request runs in a thread of its own, which is abandoned if it does not end in time: clients retry for
minutes, and a system call on a network mount cannot be interrupted. An abandoned write may still succeed, so every
write must be harmless when it is late or repeated.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import partial
from itertools import islice
from queue import Empty
from typing import Any

from ftray.base import system
from ftray.base.wire.threads import start_thread
from ftray.features.checkpoints import formats
from ftray.features.checkpoints.merging import WHOLE_BYTES_MAX, Log
from ftray.features.checkpoints.storage import Chunks, Stat, Storage

ANSWER_S = 10.0
"""A directory that does not answer for this long is unavailable."""
BYTES_PER_S_MIN = 128 << 10
LISTING_S = 600.0
WINDOW = 40
"""How many requests of `each` may be unfinished, or their outcomes in memory."""
FAILURES_MAX = 64
"""`each` gives up after so many failures in a row."""
_ABSENT = formats.value_name(formats.group_of(""), bytes(16))


def no_answer(seconds: float) -> TimeoutError:
    return TimeoutError(errno.ETIMEDOUT, f"no answer for {seconds:.0f} s")


def _outcome[T](request: Callable[[], T]) -> T | Exception:
    try:
        return request()
    except Exception as error:
        return error


def result_of[T](outcome: T | Exception) -> T:
    """Returns the result of a request of `each`, or raises its error."""
    if isinstance(outcome, Exception):
        raise outcome
    return outcome


def start_or_run(work: Callable[[], object]) -> None:
    try:
        start_thread("ftray-checkpoint-io", work)
    except RuntimeError:  # There is no thread to be had.
        work()


class BoundedStorage:
    """The requests of a `Storage`, each of which raises TimeoutError instead of hanging."""

    def __init__(self, storage: Storage) -> None:
        self.storage = storage

    def call[T](self, request: Callable[[], T], size_bytes: int = 0, limit_s: float = 0.0) -> T:
        """A request that transfers much, or has `limit_s`, gets more time while the directory answers others."""
        outcomes: system.SimpleQueue[T | Exception] = system.SimpleQueue()
        start_or_run(lambda: outcomes.put(_outcome(request)))
        outcome = self._next(outcomes, limit_s + size_bytes / BYTES_PER_S_MIN)
        if isinstance(outcome, Exception):
            try:
                raise outcome
            finally:
                del outcome  # The cycle through this frame would keep the request's data.
        return outcome

    def _next[T](self, outcomes: system.SimpleQueue[T], extra_s: float) -> T:
        started_s = system.monotonic()
        answered = [started_s]
        for tick in range(int((ANSWER_S + extra_s) / (ANSWER_S / 10))):  # Counted, since this process may be suspended.
            with suppress(Empty):
                return outcomes.get(timeout=ANSWER_S / 10)
            if tick % 10 == 9 and not answered:
                break
            if tick % 10 == 2 and extra_s >= ANSWER_S / 10:
                answered = []
                start_or_run(partial(self._ping, answered))
        raise no_answer(system.monotonic() - started_s)

    def _ping(self, answered: list[float]) -> None:
        if isinstance(_outcome(partial(self.storage.stat, _ABSENT)), FileNotFoundError | PermissionError):
            answered.append(system.monotonic())

    def each[T](
        self, request: Callable[[str], T], names: Iterable[str], size_bytes: int = 0
    ) -> Iterator[tuple[str, T | Exception]]:
        """Makes a request for each name, and yields the outcomes as they come. It begins with one at a time, and adds
        two with each outcome, so early outcomes can shorten `names`. `size_bytes` is the most that one transfers. Ends
        early after many failures in a row. Raises TimeoutError."""
        waiting = iter(names)
        outcomes: system.SimpleQueue[tuple[str, Any]] = system.SimpleQueue()
        assigned: system.SimpleQueue[str | None] = system.SimpleQueue()

        def work() -> None:
            while (name := assigned.get()) is not None:
                outcomes.put((name, _outcome(partial(request, name))))

        threads = running = failures = 0
        window = 1
        try:
            while True:
                for name in islice(waiting, window - running if failures < FAILURES_MAX else 0):
                    assigned.put(name)
                    running += 1
                if not running:
                    return
                with suppress(RuntimeError):
                    while threads < min(running, self.storage.concurrency):
                        start_thread("ftray-checkpoint-io", work)
                        threads += 1
                if not threads:
                    assigned.put(None)
                    work()
                name, outcome = self._next(outcomes, size_bytes / BYTES_PER_S_MIN)
                running = running - 1
                window = min(window + 1, WINDOW)
                yield name, outcome
                failed = isinstance(outcome, OSError) and not isinstance(outcome, FileNotFoundError)
                failures = failures + 1 if failed else 0
        finally:
            with suppress(Empty):
                while True:
                    assigned.get_nowait()
            for _ in range(threads):
                assigned.put(None)

    def listing(self) -> dict[str, Stat | None]:
        return self.call(self.storage.listing, limit_s=LISTING_S)

    def stat(self, name: str) -> Stat:
        return self.call(partial(self.storage.stat, name))

    def read(self, name: str, offset: int, count: int) -> bytes:
        return self.call(partial(self.storage.read, name, offset, count), count)

    def delete(self, name: str) -> None:
        self.call(partial(self.storage.delete, name))

    def open_log(self, name: str, size: int) -> Log:
        """A request for `each`, which bounds its time. A large log is read later, while it is iterated."""
        return Log(name, size, partial(self.read, name) if size > WHOLE_BYTES_MAX else self.storage.read(name, 0, size))

    def write(self, name: str, chunks: Chunks) -> None:
        """Creates the directory again if it was removed."""
        self.call(partial(write_creating, self.storage, name, chunks), sum(map(len, chunks)))


def write_creating(storage: Storage, name: str, chunks: Chunks) -> None:
    try:
        storage.write(name, chunks)
    except FileNotFoundError:
        storage.create()
        storage.write(name, chunks)
