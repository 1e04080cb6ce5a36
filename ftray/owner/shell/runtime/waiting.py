"""Waiters for objects (threads, tasks and peers), and the blocking wait of a user thread.

Role: shell. A waiter is registered on reference entries and notified as each becomes ready. In `block`, the thread
drives the reactor itself unless another one does (see "Threads" in docs/internals/processes.md). The others are
*followers*: each sleeps on its waiter's lock until that is done, its time is up, or it is chosen to be the next reader.

Rejected: followers that poll for the reader's place (a thousand of them keep a core busy).
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from math import inf
from typing import TYPE_CHECKING, Any, Protocol

from ftray.base import system
from ftray.base.wire.reactor import Reactor, wake
from ftray.base.wire.user_signals import deferred, in_main_thread, run_deferred
from ftray.exceptions import ReentrantCallError
from ftray.owner.references.objects import FAILED

if TYPE_CHECKING:
    from ftray.owner.references.table import Entry

SLEEP_MAX_S = 86_400.0
"""Longer timeouts overflow in the system's calls."""
MAIN_SLEEP_MAX_S = 1.0
"""A signal that reaches another thread does not wake the main thread. As the reader, it is woken by timers."""


class Waiter:
    """A thread that waits until `remaining` objects have become ready."""

    __slots__ = ("lock", "remaining")

    def __init__(self, remaining: int) -> None:
        self.remaining = remaining
        self.lock = system.Lock()
        self.lock.acquire()

    def ready(self, object_id: bytes, entry: Entry) -> None:
        self.remaining -= 1
        if self.remaining == 0:
            wake(self.lock)


class GetWaiter(Waiter):
    """A waiter that needs all the values, so it stops at the first error."""

    __slots__ = ("failed", "refs")

    def __init__(self, remaining: int, refs: Sequence[Any]) -> None:
        self.remaining = remaining  # `Waiter.__init__`, inlined
        self.lock = system.Lock()
        self.lock.acquire()
        self.refs = refs
        """All requested references, including those already ready."""
        self.failed: Entry | None = None
        """The first that failed."""

    def ready(self, object_id: bytes, entry: Entry) -> None:
        if entry.state is FAILED and self.remaining > 0:
            self.failed = entry
            self.remaining = 1
        self.remaining -= 1  # below 0, the thread has already been released
        if self.remaining == 0:
            wake(self.lock)


class OutcomeWaiter(GetWaiter):
    """A waiter that needs each object's value or error, so it does not stop at an error."""

    __slots__ = ()
    ready = Waiter.ready


class Answer:
    """A slot in which a thread waits for the reply to one request."""

    __slots__ = ("error", "message", "payload", "waiter")

    def __init__(self) -> None:
        self.waiter = Waiter(1)
        self.message: Any = None
        self.payload: Any = None
        self.error: BaseException | None = None

    def give(self, message: Any, payload: Any = b"") -> None:
        self.message = message
        self.payload = payload
        self.waiter.ready(b"", None)  # type: ignore[arg-type]

    def fail(self, error: BaseException) -> None:
        self.error = error
        self.waiter.ready(b"", None)  # type: ignore[arg-type]


class Callback:
    """Calls `fn(object_id, entry)` under the runtime's lock, once."""

    __slots__ = ("ready",)

    def __init__(self, fn: Callable[[bytes, Any], None]) -> None:
        self.ready = fn


class Listeners:
    """One waiter for all coroutines and futures that await an object. Each can leave at a constant cost and without the
    runtime's lock, and so even in a finaliser."""

    __slots__ = ("functions",)

    def __init__(self) -> None:
        self.functions: dict[Callable[[], None], None] = {}

    @staticmethod
    def add(
        object_id: bytes, entry: Entry, fn: Callable[[], None], add_waiter: Callable[[bytes, Entry, Any], None]
    ) -> Listeners:
        """Has `fn` called when a pending object is ready. Under the runtime's lock."""
        found = next((each for each in reversed(entry.waiters or ()) if type(each) is Listeners), None)
        listeners = found or Listeners()
        listeners.functions[fn] = None
        if found is None:
            add_waiter(object_id, entry, listeners)  # last: it may fail the object at once
        return listeners

    def discard(self, fn: Callable[[], None]) -> None:
        self.functions.pop(fn, None)

    def ready(self, object_id: bytes, entry: Entry) -> None:
        functions, self.functions = self.functions, {}
        for fn in list(functions):
            fn()


class SignalPending(BaseException):
    """Makes the main thread give up the reader's place, so that a deferred signal handler can wait for replies too."""


def time_left(deadline_s: float | None, least_s: float = 0.0) -> float | None:
    """The timeout of a wait that ends at this time of `system.monotonic`, or never."""
    return None if deadline_s is None else max(least_s, deadline_s - system.monotonic())


def wait_events(reactor: Reactor, timeout_s: float) -> list[tuple[int, int]]:
    """The one place where a waiting user thread can be interrupted (`interrupts.py` knows it by its code object)."""
    events = reactor.busy_poller.spin()
    if deferred and in_main_thread():
        raise SignalPending  # The next poll finds the events again.
    return events or reactor.poll_events(timeout_s, 64)


def wait_lock(lock: system.Lock, timeout_s: float) -> bool:
    """Like `wait_events`, for a thread that is not the reader."""
    if deferred:
        run_deferred(sys._getframe())
    return lock.acquire(timeout=timeout_s)


class Waits(Protocol):
    """A waiter for `block`: done when nothing remains. Whoever makes it so must `wake` its lock."""

    @property
    def lock(self) -> system.Lock: ...

    @property
    def remaining(self) -> int: ...


def block(reactor: Reactor, waiter: Waits, timeout_s: float | None) -> bool:
    """Waits until the waiter is done; False if `timeout_s` passes first.

    The caller has flushed its output and does not hold the lock.
    """
    deadline = None if timeout_s is None else system.monotonic() + timeout_s
    reader = reactor.reader
    while waiter.remaining > 0 and (reader.acquire(False) or _follow(reactor, waiter, deadline)):
        resumes = False
        try:
            reactor.reading_thread = system.get_ident()
            reactor.close_gate()
            while waiter.remaining > 0:
                left = reactor.next_timer_s()
                if deadline is not None:
                    if (until_deadline := deadline - system.monotonic()) <= 0:
                        break
                    if until_deadline <= left:
                        left = until_deadline if until_deadline < SLEEP_MAX_S else SLEEP_MAX_S
                events = wait_events(reactor, -1.0 if left == inf else left)
                if reactor.closed:
                    break
                with reactor.lock:
                    reactor.handle(events)
                if (errand := reactor.errand) is not None and errand.suits_thread():
                    resumes = True
                    break
        except SignalPending:
            resumes = True
        except OSError, ValueError:  # its descriptors were closed under this thread
            if not reactor.closed:
                raise
        finally:
            reactor.open_gate()
            reactor.reading_thread = None
            reader.release()
            if reactor.followers:
                reactor.wake_follower()
        if deferred:
            wait_lock(system.Lock(), 0)  # It runs the handlers, at a place where they can be interrupted in turn.
        if not resumes:
            break
        if (errand := reactor.errand) is not None and errand.suits_thread():
            errand.run()  # Another thread may read meanwhile.
    return waiter.remaining <= 0


def _follow(reactor: Reactor, waiter: Waits, deadline: float | None) -> bool:
    """Sleeps while another thread reads. True if this one has become the reader; False if its wait is over."""
    followers = reactor.followers
    lock = waiter.lock
    thread = system.get_ident()
    if reactor.reading_thread == thread:
        raise ReentrantCallError("a finaliser has waited for ftray in the thread that was reading ftray's messages")
    try:
        while waiter.remaining > 0:
            followers[thread] = lock  # first, so that a reader who leaves from now on finds it
            if reactor.closed:
                break
            if reactor.reader.acquire(blocking=False):
                return True
            left = -1.0 if deadline is None else min(deadline - system.monotonic(), SLEEP_MAX_S)
            if deadline is not None and left <= 0:
                break
            if not 0 <= left <= MAIN_SLEEP_MAX_S and in_main_thread():
                left = MAIN_SLEEP_MAX_S
            wait_lock(lock, left)
            if (errand := reactor.errand) is not None and errand.suits_thread():
                followers.pop(thread, None)
                reactor.wake_follower()  # This thread may have been chosen to read.
                errand.run()
        wake(lock)  # Another thread may share the waiter.
        return False
    finally:
        followers.pop(thread, None)
        if followers and not reactor.reader.locked():  # This thread may have been chosen.
            reactor.wake_follower()
