"""The objects of `threading` for simulated threads.

Role: part of the simulated kernel. Conditions, events, semaphores and queues are the standard library's own, which
build on these locks once `redirect.py` has put them into `threading`.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Mapping
from contextvars import Context
from typing import Any

from ftray.sim.kernel.scheduler import KernelThread, WaitQueue, count_spin, maybe_preempt, running, wait


class Lock:
    """A simulated `threading.Lock`."""

    __slots__ = ("__weakref__", "_count", "_owner", "_waiters")
    preempts = True
    """Whether another thread may run before each acquisition."""

    def __init__(self) -> None:
        self._count = 0
        self._owner: KernelThread | None = None
        self._waiters: WaitQueue = {}

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        thread = running.thread
        if thread.scheduler.preemption and self.preempts and len(thread.process.threads) > 1:
            maybe_preempt()
        if self._count:
            assert thread is not thread.scheduler.idle or not blocking, "the simulator itself cannot wait for a lock"
            count_spin()
            if not (blocking and wait(self._is_free, (self._waiters,), None if timeout < 0 else timeout)):
                return False
        self._count = 1
        self._owner = thread
        return True

    def _is_free(self) -> bool:
        return not self._count

    def release(self) -> None:
        if not self._count:
            raise RuntimeError("release unlocked lock")
        self._count = 0
        self._owner = None
        for waiter in self._waiters:
            waiter.wake()

    def locked(self) -> bool:
        return bool(self._count)

    __enter__ = acquire

    def __exit__(self, *exc_info: object) -> None:
        self.release()


class RLock(Lock):
    """A simulated `threading.RLock`."""

    __slots__ = ()

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        if self._owner is running.thread:
            self._count += 1
            return True
        return Lock.acquire(self, blocking, timeout)

    __enter__ = acquire

    def release(self) -> None:
        if self._owner is not running.thread:
            raise RuntimeError("cannot release un-acquired lock")
        if self._count > 1:
            self._count -= 1
        else:
            Lock.release(self)

    def _is_owned(self) -> bool:
        return self._owner is running.thread

    def _release_save(self) -> int:
        count = self._count
        Lock.release(self)
        return count

    def _acquire_restore(self, count: int) -> None:
        self.acquire()
        self._count = count


class Thread:
    """A simulated `threading.Thread`. A process does not wait for its threads when its main thread ends."""

    def __init__(
        self,
        group: None = None,
        target: Callable[..., object] | None = None,
        name: str | None = None,
        args: Iterable[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
        *,
        daemon: bool | None = None,
        context: Context | None = None,
    ) -> None:
        self._context = context
        self.name = name or "Thread"
        self.daemon = bool(daemon)
        self.kernel_thread: KernelThread | None = None
        self._call: tuple[Any, Iterable[Any], Mapping[str, Any]] = target, args, kwargs or {}

    def start(self) -> None:
        if self.kernel_thread is not None:
            raise RuntimeError("threads can only be started once")
        self.kernel_thread = KernelThread(running.thread.process, self.run, self)
        self.kernel_thread.greenlet.gr_context = self._context
        self.kernel_thread.wake()

    def run(self) -> None:
        (target, args, kwargs), self._call = self._call, (None, (), {})
        if target is not None:
            target(*args, **kwargs)

    def join(self, timeout: float | None = None) -> None:
        thread = self.kernel_thread
        if thread is None or thread is running.thread:
            raise RuntimeError("cannot join the current thread, or one that has not been started")
        wait(lambda: thread.finished, (thread.joiners,), None if timeout is None else max(timeout, 0.0))

    def is_alive(self) -> bool:
        return self.kernel_thread is not None and not self.kernel_thread.finished

    @property
    def ident(self) -> int | None:
        return None if self.kernel_thread is None else self.kernel_thread.ident

    native_id = ident


class Timer(Thread):
    """A simulated `threading.Timer`."""

    def __init__(
        self,
        interval: float,
        function: Callable[..., object],
        args: Iterable[Any] | None = None,
        kwargs: Mapping[str, Any] | None = None,
    ) -> None:
        super().__init__(target=function, args=args or (), kwargs=kwargs)
        self._interval = interval
        self._cancelled = threading.Event()

    def cancel(self) -> None:
        self._cancelled.set()

    def run(self) -> None:
        if not self._cancelled.wait(self._interval):
            super().run()


def start_new_thread(target: Callable[..., object], args: tuple[Any, ...]) -> int | None:
    thread = Thread(target=target, args=args)
    thread.start()
    return thread.ident
