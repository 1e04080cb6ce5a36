"""Stand-ins for `select.epoll`, `select.poll` and eventfd, with which a reactor runs on macOS and Windows.

Role: shell. They watch only sockets and each other. A wait collects the sockets of all nested pollers, and passes them
to one `poll` or `select` call. It therefore takes time for each socket, and a client has few.

Rules: as with epoll, a change takes effect in the threads that are already waiting. No lock is used, so finalisers and
signal handlers may call any method.

Rejected: kqueue for macOS (Windows would still need this module, and tests on Linux could not run that code).
"""

from __future__ import annotations

import contextlib
import errno
import itertools
import math
import select
import selectors
import socket
import weakref
from typing import Any

from ftray.base.portability import clocks
from ftray.base.portability.platforms import READABLE, WRITABLE

SLEEP_MAX_S = 0.5
"""Windows handles Ctrl-C only when `select` has returned."""
_SELECTOR_EVENTS = {
    READABLE: selectors.EVENT_READ,
    WRITABLE: selectors.EVENT_WRITE,
    READABLE | WRITABLE: selectors.EVENT_READ | selectors.EVENT_WRITE,
}
_OWN_EVENTS = {theirs: own for own, theirs in _SELECTOR_EVENTS.items()}

_FIRST_NUMBER = 1 << 40
"""Pollers have numbers in place of descriptors. No socket has such a high one."""
_numbers = itertools.count(_FIRST_NUMBER)
_pollers: weakref.WeakValueDictionary[int, Epoll] = weakref.WeakValueDictionary()


class SocketWakeup:
    """A socket that is readable from the first `set` until `clear`. Raises OSError without free descriptors."""

    def __init__(self) -> None:
        self._reader, self._writer = socket.socketpair()
        for end in (self._reader, self._writer):
            end.setblocking(False)
        if self._writer.family in (socket.AF_INET, socket.AF_INET6):  # Windows makes the pair from TCP.
            self._writer.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def fileno(self) -> int:
        return self._reader.fileno()

    def set(self) -> None:
        with contextlib.suppress(BlockingIOError):  # A wakeup is already pending.
            self._writer.send(b"\0")

    def clear(self) -> bool:
        """Returns whether a wakeup was pending."""
        was_pending = False
        with contextlib.suppress(BlockingIOError):
            while self._reader.recv(65536):
                was_pending = True
        return was_pending

    def close(self) -> None:
        self._reader.close()
        self._writer.close()

    def __del__(self) -> None:
        """A poller never closes its wakeups, because another thread may be about to set one."""
        if hasattr(self, "_writer"):
            self.close()


class Epoll:
    """The level-triggered part of `select.epoll`. Only the pollers of this module can watch its `fileno`."""

    def __init__(self) -> None:
        self.closed = False
        self.masks: dict[int, int] = {}
        """The wanted events of each descriptor."""
        self.waits: set[_Wait] = set()
        """The waits that depend on `masks`."""
        self._idle_wakeups: list[SocketWakeup] = []
        self._number = next(_numbers)
        _pollers[self._number] = self

    def fileno(self) -> int:
        self._check_open()
        return self._number

    def register(self, source: Any, mask: int) -> None:
        self._check_open()
        self.masks[_descriptor(source)] = mask
        self._on_changed()

    def modify(self, source: Any, mask: int) -> None:
        self.masks[self._registered(source)] = mask
        self._on_changed()

    def unregister(self, source: Any) -> None:
        del self.masks[self._registered(source)]
        self._on_changed()

    def close(self) -> None:
        self.closed = True
        self.masks.clear()
        self._idle_wakeups.clear()
        self._on_changed()

    def poll(self, timeout_s: float | None = None, events_max: int = -1) -> list[tuple[int, int]]:
        """Returns all descriptors that have events. It ignores `events_max`, which would starve the last ones."""
        self._check_open()
        deadline = math.inf if timeout_s is None or timeout_s < 0 else clocks.monotonic() + timeout_s
        wakeup = None if timeout_s == 0 else self._take_wakeup()
        while True:
            left_s = max(0.0, deadline - clocks.monotonic())
            events = _Wait(wakeup).run(self, min(left_s, SLEEP_MAX_S))
            if events or self.closed or left_s == 0:
                break
        if wakeup is not None and not self.closed:
            self._idle_wakeups.append(wakeup)
        return events

    def _take_wakeup(self) -> SocketWakeup:
        try:
            return self._idle_wakeups.pop()
        except IndexError:
            return SocketWakeup()

    def _registered(self, source: Any) -> int:
        self._check_open()
        if (fd := _descriptor(source)) not in self.masks:
            raise FileNotFoundError(errno.ENOENT, f"descriptor {fd} is not registered")
        return fd

    def _check_open(self) -> None:
        if self.closed:
            raise ValueError("the poller is closed")

    def _on_changed(self) -> None:
        for wait in self.waits.copy():
            wait.interrupt()


class Poll:
    """The part of `select.poll` that ftray uses."""

    def __init__(self) -> None:
        self._epoll = Epoll()
        self.register = self._epoll.register
        self.unregister = self._epoll.unregister

    def poll(self, timeout_ms: float | None = None) -> list[tuple[int, int]]:
        return self._epoll.poll(None if timeout_ms is None else timeout_ms / 1000)


class _Wait:
    """One system call on the sockets of a poller and of those nested in it. Without a `wakeup`, it must not sleep."""

    def __init__(self, wakeup: SocketWakeup | None) -> None:
        self._wakeup = wakeup
        self._is_outdated = False
        self._visited: list[Epoll] = []
        self._sockets: dict[int, int] = {} if wakeup is None else {wakeup.fileno(): READABLE}

    def interrupt(self) -> None:
        self._is_outdated = True
        if self._wakeup is not None:
            self._wakeup.set()

    def run(self, poller: Epoll, timeout_s: float) -> list[tuple[int, int]]:
        try:
            self._collect(poller)
            ready = _select(self._sockets, timeout_s)
        except OSError as error:
            if self._is_outdated and error.errno in (errno.EBADF, errno.ENOTSOCK):
                return []  # Another thread has unregistered a socket and closed it.
            raise
        finally:
            for visited in self._visited:
                visited.waits.discard(self)
        if self._wakeup is not None and self._wakeup.fileno() in ready:
            self._wakeup.clear()
        return _events_of(poller, ready)

    def _collect(self, poller: Epoll) -> None:
        self._visited.append(poller)
        poller.waits.add(self)  # This comes before the copy, so that no change is missed.
        for fd, mask in poller.masks.copy().items():
            if not mask:
                continue
            if (nested := _pollers.get(fd)) is not None:
                self._collect(nested)
            elif fd < _FIRST_NUMBER:  # Otherwise it was a poller that has been freed.
                self._sockets[fd] = self._sockets.get(fd, 0) | mask


def _events_of(poller: Epoll, ready: dict[int, int]) -> list[tuple[int, int]]:
    """The events that a poller reports if these sockets are ready. A nested poller is readable if it has any."""
    found = []
    for fd, mask in poller.masks.copy().items():
        nested = _pollers.get(fd)
        events = READABLE if nested is not None and _events_of(nested, ready) else ready.get(fd, 0)
        if events & mask:
            found.append((fd, events & mask))
    return found


def _select(sockets: dict[int, int], timeout_s: float) -> dict[int, int]:
    if not sockets:  # Windows refuses such a call.
        return {}
    # On macOS, `select` takes no descriptor above 1,023.
    with selectors.PollSelector() if hasattr(select, "poll") else selectors.SelectSelector() as selector:
        for fd, mask in sockets.items():
            selector.register(fd, _SELECTOR_EVENTS[mask])
        return {key.fd: _OWN_EVENTS.get(events, 0) for key, events in selector.select(timeout_s)}


def _descriptor(source: Any) -> int:
    return source if isinstance(source, int) else int(source.fileno())
