"""Adapts `system.py` to a program in which gevent has patched the standard library.

Role: shell, imported only by programs that have imported gevent or eventlet.

If threads are patched, ftray's threads are greenlets, and its locks and sockets are gevent's. The reactor keeps its
real epoll object, and sleeps in gevent's hub until that is readable, so other greenlets run during a `get`. If threads
are not patched, ftray uses the original functions, and blocks like any native library.

Rules: a poll with timeout 0 never switches greenlets, because its caller may hold the runtime's lock. A program that
patches threads after ftray's modules have made their locks is refused: a greenlet would wait for one of them forever.

Rejected: real threads beside the greenlets (all greenlets would have one identity, and one `get` would stop a server).
"""

from __future__ import annotations

import contextlib
import os
import sys
import threading
from collections.abc import Iterable
from typing import Any

from ftray.base.portability.platforms import IS_LINUX

_READ = 1
"""The event of gevent's watchers for a readable descriptor."""


def system_calls() -> dict[str, object]:
    """The names of `system.py` that must differ under the patches that are in place now."""
    from gevent import monkey

    calls: dict[str, object] = {}
    if monkey.is_module_patched("threading"):
        import gevent
        import gevent.queue

        # A greenlet's id is not a thread's, and all greenlets are in the thread that handles signals.
        calls["pthread_kill"] = lambda ident, signum: os.kill(os.getpid(), signum)
        calls |= {"sleep": gevent.sleep, "SimpleQueue": gevent.queue.Queue, "busy_polls": 0}
        if IS_LINUX:
            calls |= {"epoll": _Epoll, "poll": _Poll}
    else:
        calls["Socket"] = _original("socket", "socket")
        calls["SimpleQueue"] = _original("queue", "SimpleQueue")
        if IS_LINUX:
            calls |= {"epoll": _original("select", "epoll"), "poll": _original("select", "poll")}
    return calls


def obstacle(get_ident: object) -> str:
    """Why this program cannot begin a session, or ''. `get_ident` is the function that `system.py` has taken."""
    eventlet = sys.modules.get("eventlet.patcher")
    if eventlet is not None and eventlet.is_monkey_patched("thread"):
        return (
            "eventlet has replaced Python's threads, and ftray cannot wait in its green threads. Use real threads "
            "(`gunicorn -k gthread`) or gevent, or call ftray in a separate process"
        )
    monkey = sys.modules.get("gevent.monkey")
    if monkey is not None and monkey.is_module_patched("threading") and get_ident is not threading.get_ident:
        return (
            "gevent patched Python's threads after ftray was loaded, so ftray's locks would block all greenlets. Call "
            "gevent.monkey.patch_all() before `import ftray`; with `gunicorn --preload`, do so in its config file"
        )
    return ""


def _original(module: str, name: str) -> Any:
    from gevent import monkey

    return monkey.get_original(module, name)


class _Sleep:
    """A greenlet's wait until one of some descriptors is readable."""

    def __init__(self, fds: Iterable[int]) -> None:
        import gevent.event

        self.watchers = {fd: gevent.get_hub().loop.io(fd, _READ) for fd in fds}
        self._woken = gevent.event.Event()

    def run(self, timeout_s: float | None) -> None:
        pid = os.getpid()
        _sleeps.add(self)
        try:
            for watcher in self.watchers.values():
                watcher.start(self._woken.set)
            self._woken.wait(None if timeout_s is None or timeout_s < 0 else timeout_s)
        finally:
            self.end()
        if os.getpid() != pid:  # Unlike a thread, a greenlet survives a fork. It must not go on with its parent's work.
            self._woken.clear()
            self._woken.wait()

    def end(self) -> None:
        _sleeps.discard(self)
        while self.watchers:
            with contextlib.closing(self.watchers.popitem()[1]) as watcher:
                watcher.stop()
        self._woken.set()


_sleeps: set[_Sleep] = set()


class _Epoll:
    """A real epoll object whose `poll` lets other greenlets run."""

    def __init__(self) -> None:
        self._real = _original("select", "epoll")()
        self.fileno = self._real.fileno
        self.register = self._real.register
        self.modify = self._real.modify
        self.unregister = self._real.unregister

    def poll(self, timeout_s: float | None = None, events_max: int = -1) -> Any:
        if timeout_s != 0:  # It also sleeps if there are events, so that a busy reader starves no other greenlet.
            _Sleep([self.fileno()]).run(timeout_s)
        return self._real.poll(0, events_max)

    def close(self) -> None:
        if not self._real.closed:
            for sleep in _sleeps.copy():
                if self.fileno() in sleep.watchers:  # The hub must not watch a closed descriptor.
                    sleep.end()
            self._real.close()


class _Poll:
    """A real poll object whose `poll` lets other greenlets run. It wakes only for readable descriptors."""

    def __init__(self) -> None:
        self._real = _original("select", "poll")()
        self._fds: list[int] = []

    def register(self, source: Any, mask: int) -> None:
        self._real.register(source, mask)
        self._fds.append(source if isinstance(source, int) else source.fileno())

    def poll(self, timeout_ms: float | None = None) -> Any:
        if timeout_ms != 0:
            _Sleep(self._fds).run(None if timeout_ms is None else timeout_ms / 1000)
        return self._real.poll(0)
