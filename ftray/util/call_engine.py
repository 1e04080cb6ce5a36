"""The engine under `Pool`, the executor and joblib: sends requests while workers have room, and handles the replies.

Role: shell. A subclass says what its workers are: actors in `multiprocessing/engine.py`, tasks in `executor_tasks.py`.
Each request passes through its four steps:

    _next_request ──► _send ──(the reply arrives)──► _settle ──(more is dispatched)──► _deliver

Rules:
- `lock` guards the subclass's tables. It is never held while running user code, pickling or waiting.
- One thread at a time dispatches, so requests leave in the order in which `_next_request` gives them.
- Workers get their next requests before results are unpickled and delivered.
- Any thread may dispatch and process. If it is interrupted, another one does the remaining work.
- An engine holds no reference to its pool or executor, so that one which is dropped can end.

Rejected: one kind of worker for all. A pool promises processes of its own, which keep their state and reserve no CPU.
An executor promises that each call is a task, with its own retries, time limit and checkpoint.
"""

from __future__ import annotations

import logging
import queue
import sys
import threading
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable
from typing import Any

from ftray.features.core import Core
from ftray.owner.shell.objects.arrivals import Arrivals
from ftray.owner.shell.objects.refs import ObjectRef

log = logging.getLogger("ftray.util")


ROUND_MAX = 32
"""How many requests or replies are handled in a row, before the other kind gets its turn."""


class CallEngine[Request](ABC):
    """The requests in flight, and the work of the engine's thread. The subclass starts that thread, with `serve`."""

    def __init__(self, core: Core, arrivals: Arrivals) -> None:
        self.core = core
        self.lock = threading.RLock()
        """Re-entrant, since a finaliser may submit while this thread holds it."""
        self.in_flight: dict[bytes, tuple[Request, ObjectRef[Any]]] = {}
        """The unanswered requests, by the ids of their replies."""
        self._arrivals = arrivals
        self._undelivered: deque[tuple[Request, ObjectRef[Any]]] = deque()
        self._is_dispatching = False
        self._inbox: queue.SimpleQueue[Callable[[], object] | None] = queue.SimpleQueue()

    @abstractmethod
    def _next_request(self) -> Request | None:
        """Takes the next request for which there is room. It is called under the lock."""

    @abstractmethod
    def _send(self, request: Request) -> ObjectRef[Any] | None:
        """Carries out a request. Returns the reference of its reply, or None if none will come."""

    @abstractmethod
    def _settle(self, request: Request, reply: ObjectRef[Any]) -> bool:
        """Frees the room that an answered request took. Returns whether the reply has anything to deliver."""

    @abstractmethod
    def _deliver(self, request: Request, reply: ObjectRef[Any]) -> None:
        """Gives the results in a reply to the program."""

    # --- requests ----------------------------------------------------------------------------------------------------

    def dispatch(self, at_most: int = sys.maxsize) -> None:
        """Sends requests while there is room. Returns at once if another thread is doing so."""
        with self.lock:
            if self._is_dispatching or (request := self._next_request()) is None:
                return
            self._is_dispatching = True
        sent: list[bytes] = []
        try:
            while request is not None:
                if (reply := self._send(request)) is not None:
                    self.in_flight[reply._id] = (request, reply)
                    sent.append(reply._id)
                if len(sent) >= ROUND_MAX:
                    self._arrivals.add(sent)
                    sent.clear()
                at_most -= 1
                if not at_most:
                    break
                with self.lock:
                    request = self._next_request()
                    self._is_dispatching = request is not None
        finally:
            if sent:
                self._arrivals.add(sent)
            if request is not None:  # This thread has reached its limit, or was interrupted.
                self._is_dispatching = False
                self._arrivals.add([_NO_REPLY])

    def _watch(self, request: Request, reply: ObjectRef[Any]) -> None:
        """Awaits a reply that `_send` has not returned."""
        self.in_flight[reply._id] = (request, reply)
        self._arrivals.add([reply._id])

    # --- replies -----------------------------------------------------------------------------------------------------

    def process(self) -> None:
        """Handles all replies that have arrived."""
        while self._arrivals.arrived or self._undelivered:
            self._settle_round()
            self.dispatch()
            self._deliver_all()

    def _settle_round(self) -> None:
        arrived = self._arrivals.arrived
        for _ in range(ROUND_MAX):
            with self.lock:
                if not arrived:
                    return
                answered = self.in_flight.pop(arrived.popleft(), None)
            if answered is not None:
                try:
                    if self._settle(*answered):
                        self._undelivered.append(answered)
                except BaseException:
                    self._watch(*answered)
                    raise

    def _deliver_all(self) -> None:
        replies = []  # Releasing them together is quicker.
        while True:
            with self.lock:
                if not self._undelivered:
                    return
                answered = self._undelivered.popleft()
            replies.append(answered[1])
            try:
                self._deliver(*answered)
            except BaseException:
                self._undelivered.appendleft(answered)
                raise

    # --- the engine's thread -----------------------------------------------------------------------------------------

    def post(self, work: Callable[[], object]) -> None:
        """Has the engine's thread call `work`, after all earlier work. Safe in a finaliser."""
        self._inbox.put(work)

    def stop_thread(self) -> None:
        """Ends the engine's thread after the work that is posted. Safe in a finaliser."""
        self._inbox.put(None)

    def serve(self) -> None:
        """Does the posted work until `stop_thread`."""
        while (work := self._inbox.get()) is not None:
            try:
                work()
            except Exception:
                log.exception("the thread %s failed", threading.current_thread().name)
            del work  # Its references must not live until the next work arrives.


_NO_REPLY = b""
"""An id that arrives at once, and so makes another thread call `process`."""
