"""Threads that run what must not run under the core's lock, nor in its loop: reading values, and users' callbacks.

Role: shell. Whoever learns under the lock that something can be done hands it over (`submit`) to a thread of these.

Rules:
- One thread is enough for what is quick. Another one is started when nothing has been taken for a while, since those
  there are may all be waiting for what is still queued: a callback may wait for another future.
- The threads are daemons, and go on when the main thread has ended: other threads of the program may still be waiting
  for futures. The program ends when what is queued by then is done (`finish`).
- What is queued when the session ends is still done. It fails, and so tells those who wait.

Rejected: `concurrent.futures.ThreadPoolExecutor` (it refuses work as soon as the main thread has ended, and its bound
is a deadlock for callbacks that wait for each other).
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING

from ftray import system
from ftray.wire.threads import start_thread

if TYPE_CHECKING:
    from ftray.worker.core import Core

log = logging.getLogger("ftray.worker")

THREADS_KEPT = 4
"""More than these end when they have nothing to do."""
PATIENCE_MS = 5.0
"""How long nothing is taken before another thread is started, up to `THREADS_KEPT`; it doubles with each one beyond."""
PATIENCE_MS_MAX = 1_000.0


class Callbacks:
    """See the module. Methods run under the core's lock unless they say otherwise."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._todo: deque[Callable[[], object]] = deque()
        self._bell: system.SimpleQueue[None] = system.SimpleQueue()
        """Rung once for each idle thread that is to look at the queue."""
        self.threads: set[int] = set()
        """Their identifiers."""
        self._idle = 0
        self._taken = 0
        self._watching = False
        self._closed = False
        self._at_rest: system.Event | None = None
        """The program ends, and waits for this: nothing is queued or running."""

    def prepare(self) -> None:
        """Starts the first thread. Not under the lock. Raises RuntimeError when the system has no thread for us."""
        if not self.threads:
            with self._core.lock:
                if not self.threads:
                    self._start()
            if self._core.is_driver:
                system.at_exit(self.finish)  # after the session's own, and so called before it

    def submit(self, work: Callable[[], object]) -> None:
        """Has `work()` done by a thread; what it raises is logged."""
        if self._at_rest is not None and self._core.closed:
            return  # the program is about to end, and nobody is left to be told that the session did
        self._todo.append(work)
        if self._idle:
            self._idle -= 1
            self._bell.put(None)
        elif not self._watching:
            self._watch(0.0 if not self.threads else PATIENCE_MS)

    def _watch(self, delay_ms: float) -> None:
        self._watching = True
        taken = self._taken
        if not self._closed:
            self._core.reactor.call_later(delay_ms, lambda: self._look(taken))
            return

        def look() -> None:
            with self._core.lock:
                try:
                    self._look(taken)
                    return
                except RuntimeError:
                    pass
            self._run()  # no other thread is to be had

        timer = system.Timer(delay_ms / 1000.0, look)
        timer.daemon = True
        try:
            timer.start()
        except RuntimeError:
            self._watching = False
            raise

    def _look(self, taken: int) -> None:
        """Starts a thread if none has taken anything since."""
        self._watching = False
        if not self._todo:
            return
        if self._taken == taken:
            try:
                self._start()
            except RuntimeError as error:
                log.warning("no thread can be started for callbacks, which is tried again: %s", error)
                self._watch(PATIENCE_MS_MAX)
                return
        self._watch(min(PATIENCE_MS * 2.0 ** max(0, len(self.threads) - THREADS_KEPT + 1), PATIENCE_MS_MAX))

    def _start(self) -> None:
        thread = start_thread("ftray-callback", self._run)
        assert thread.ident is not None
        self.threads.add(thread.ident)

    def _run(self) -> None:
        """A thread's life."""
        lock, todo = self._core.lock, self._todo
        while True:
            work: Callable[[], object] | None = None
            with lock:
                if todo:
                    work = todo.popleft()
                    self._taken += 1
                else:
                    ends = self._closed or len(self.threads) > THREADS_KEPT
                    if ends:
                        self.threads.discard(system.get_ident())
                    else:
                        self._idle += 1
                    if self._at_rest is not None and self._idle == len(self.threads):
                        self._at_rest.set()
                    if ends:
                        return
            if work is None:
                self._bell.get()
                continue
            try:
                work()
            except BaseException:  # a callback may even raise SystemExit: it ends nothing but itself
                log.exception("a callback failed")

    def finish(self) -> None:
        """The program ends: what is queued is done first. Not under the lock."""
        with self._core.lock:
            self._at_rest = at_rest = system.Event()
            if not self._todo and self._idle == len(self.threads):
                at_rest.set()
        at_rest.wait()

    def close(self) -> None:
        """The session is over: the threads end when nothing is queued any more. Not under the lock."""
        system.cancel_at_exit(self.finish)
        alone = False
        with self._core.lock:
            self._closed = True
            self._watching = False  # the reactor's timers are over
            if self._todo:
                try:
                    self._watch(PATIENCE_MS)
                except RuntimeError:
                    alone = not self.threads
            while self._idle:
                self._idle -= 1
                self._bell.put(None)
        if alone:  # there was no thread for what is queued, and there is none now
            self._run()
