"""Keeps the order of a local actor with one thread: a call begins only when the earlier generators have ended.

Role: shell. The caller runs those generators to their end, and then its own call. If they take too long, a thread takes
over, so that the caller can go on and drop an endless generator, as it could on a cluster. The time limit decides only
which thread runs the calls, never their order.
"""

from __future__ import annotations

import math
import threading
import time
from collections import deque
from contextlib import suppress

from ftray.api.local.calls import Call
from ftray.api.local.core import LocalCore

CALLER_WAIT_S = 1.0


class Backlog:
    """The calls of one actor that wait for its generators. `lock` is held while one of its methods runs."""

    def __init__(self, core: LocalCore, actor_id: bytes, lock: threading.RLock) -> None:
        self._core = core
        self._actor_id = actor_id
        self._lock = lock
        self._calls: deque[Call] = deque()
        self._thread: threading.Thread | None = None

    @property
    def is_in_other_thread(self) -> bool:
        """Whether another thread is running the actor's generators to their end."""
        return self._thread not in (None, threading.current_thread())

    def run(self, call: Call) -> None:
        """Runs a call now, or leaves it to the thread. Call without the runtime's lock."""
        if not self.is_in_other_thread and self._finish_generators(time.monotonic() + CALLER_WAIT_S):
            with self._lock:
                call.run()
            return
        with self._core.runtime.lock:
            self._calls.append(call)
            self._core.actors.running[call.task.task_id] = call.task, None
            if self._thread is None:
                self._thread = threading.Thread(target=self._work, name="ftray-actor-backlog", daemon=True)
                self._thread.start()

    def _finish_generators(self, deadline: float = math.inf) -> bool:
        """Returns False if the deadline has passed first."""
        streams = self._core.streams
        own = [each.call.task for each in list(streams.producers.values()) if each.call.here.actor_id == self._actor_id]
        return all(streams.finish(task, deadline) for task in own)

    def _work(self) -> None:
        while True:
            # Leaving the debugger raises here. The call has failed by then, so `get` reports it.
            with suppress(BaseException):
                self._finish_generators()
            with self._core.runtime.lock:
                if not self._calls:
                    self._thread = None
                    return
                call = self._calls.popleft()
                self._core.actors.running.pop(call.task.task_id, None)
            if not call.task.cancelled:
                with self._lock, suppress(BaseException):
                    call.run()
