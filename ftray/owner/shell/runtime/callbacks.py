"""Thread pool for work that must not run under the runtime's lock or in its loop: loading values, and user callbacks.

Role: shell. Code that holds the lock passes such work to `submit`.

Rules:
- One thread is enough for quick work. Another starts when the queue stalls, because all threads may be waiting for
  queued work: a callback may wait for another future.
- The threads are daemons and outlive the main thread, since other threads may still wait for futures. The program exits
  once the queued work is done (`finish`).
- Work queued when the session ends still runs. It fails, which notifies its waiters.

Rejected: `concurrent.futures.ThreadPoolExecutor` (it refuses work once the main thread has ended, and its size limit
deadlocks callbacks that wait for each other).
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable

from ftray.base import system
from ftray.base.backoff import Backoff
from ftray.base.wire.threads import start_thread
from ftray.owner.shell.runtime.state import Runtime

log = logging.getLogger("ftray.worker")

THREADS_KEPT = 4
"""Threads beyond this number exit when idle."""
STALL_MS = Backoff(5.0, 1_000.0)
"""How long the queue may stall before another thread starts. Doubles with each thread beyond `THREADS_KEPT`."""


class Callbacks:
    """The callback thread pool. Methods run under the runtime's lock unless noted."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._queue: deque[Callable[[], object]] = deque()
        self._wakeups: system.SimpleQueue[None] = system.SimpleQueue()
        """Gets one item for each idle thread to wake."""
        self.threads: set[int] = set()
        """The identifiers of the pool's threads."""
        self._idle = 0
        self._taken = 0
        self._watching = False
        self._closed = False
        self._finished: system.Event | None = None
        """Set when nothing is queued or running. The exiting program waits for it."""

    def prepare(self) -> None:
        """Starts the first thread. Not under the lock. Raises RuntimeError if it cannot start."""
        if not self.threads:
            with self._runtime.lock:
                if not self.threads:
                    self._start()
            if self._runtime.is_driver:
                system.at_exit(self.finish)  # registered after the session's, so it runs first

    def submit(self, work: Callable[[], object]) -> None:
        """Runs `work()` in a thread. Exceptions are logged."""
        if self._finished is not None and self._runtime.closed:
            return  # the program is exiting, and no waiter is left to notify
        self._queue.append(work)
        if self._idle:
            self._idle -= 1
            self._wakeups.put(None)
        elif not self._watching:
            self._watch(0.0 if not self.threads else STALL_MS.first)

    def submit_from_outside(self, work: Callable[[], object]) -> None:
        """`prepare` and `submit`, for a caller that does not hold the lock."""
        self.prepare()
        with self._runtime.lock:
            self.submit(work)

    def _watch(self, delay_ms: float) -> None:
        self._watching = True
        taken = self._taken
        if not self._closed:
            self._runtime.reactor.call_later(delay_ms, lambda: self._check_stall(taken))
            return

        def check() -> None:
            with self._runtime.lock:
                try:
                    self._check_stall(taken)
                    return
                except RuntimeError:
                    pass
            self._run()  # no thread could be started

        timer = system.Timer(delay_ms / 1000.0, check)
        timer.daemon = True
        try:
            timer.start()
        except RuntimeError:
            self._watching = False
            raise

    def _check_stall(self, taken: int) -> None:
        """Starts a thread if no work was taken since the last check."""
        self._watching = False
        if not self._queue:
            return
        if self._taken == taken:
            try:
                self._start()
            except RuntimeError as error:
                log.warning("cannot start a thread for callbacks; retrying: %s", error)
                self._watch(STALL_MS.longest)
                return
        self._watch(STALL_MS.pause(max(0, len(self.threads) - THREADS_KEPT + 1)))

    def _start(self) -> None:
        thread = start_thread("ftray-callback", self._run)
        assert thread.ident is not None
        self.threads.add(thread.ident)

    def _run(self) -> None:
        lock = self._runtime.lock
        queue = self._queue
        while True:
            work: Callable[[], object] | None = None
            with lock:
                if queue:
                    work = queue.popleft()
                    self._taken += 1
                else:
                    ends = self._closed or len(self.threads) > THREADS_KEPT
                    if ends:
                        self.threads.discard(system.get_ident())
                    else:
                        self._idle += 1
                    if self._finished is not None and self._idle == len(self.threads):
                        self._finished.set()
                    if ends:
                        return
            if work is None:
                self._wakeups.get()
                continue
            try:
                work()
            except BaseException:  # even SystemExit ends only the callback
                log.exception("a callback failed")

    def finish(self) -> None:
        """Waits for queued work at program exit. Not under the lock."""
        with self._runtime.lock:
            self._finished = finished = system.Event()
            if not self._queue and self._idle == len(self.threads):
                finished.set()
        finished.wait()

    def close(self) -> None:
        """Ends the threads once the queue is empty, at session end. Not under the lock."""
        system.cancel_at_exit(self.finish)
        alone = False
        with self._runtime.lock:
            self._closed = True
            self._watching = False  # the reactor's timers no longer fire
            if self._queue:
                try:
                    self._watch(STALL_MS.first)
                except RuntimeError:
                    alone = not self.threads
            while self._idle:
                self._idle -= 1
                self._wakeups.put(None)
        if alone:  # still no thread for the queued work
            self._run()
