"""Points the standard library and our dependencies at the simulated kernel.

Role: part of the simulated kernel. ftray's own code goes through `ftray.base.system` and is not patched. Users'
functions, asyncio, trio and cloudpickle know no such seam, so their clocks, threads, signals and pollers are replaced
here. They then run unchanged. Users' files, sockets and subprocesses stay real, and imported modules are shared by all
processes.
"""

from __future__ import annotations

import _threading_local
import asyncio
import queue
import random
import select
import selectors
import signal
import socket
import threading
import time
import uuid
import weakref
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import trio
from cloudpickle import cloudpickle

from ftray.base import system
from ftray.sim.kernel.threads import RLock

if TYPE_CHECKING:
    from ftray.sim.kernel.processes import Process
    from ftray.sim.kernel.scheduler import Scheduler


def redirect_libraries(scheduler: Scheduler) -> None:
    """Makes libraries use the simulated kernel. Call it once, after `system.bind`."""
    clock = system.monotonic
    _replace(time, monotonic=clock, perf_counter=clock, time=system.wall_time, sleep=system.sleep)
    _replace(
        threading,
        Thread=system.Thread,
        Timer=system.Timer,
        Lock=system.Lock,
        RLock=system.RLock,
        local=_threading_local.local,
        get_ident=system.get_ident,
        current_thread=system.current_thread,
        main_thread=system.main_thread,
        _allocate_lock=system.Lock,
        _time=clock,
        _start_joinable_thread=_refuse_real_thread,
    )
    _replace(_threading_local, current_thread=system.current_thread)
    _replace(queue, SimpleQueue=system.SimpleQueue, time=clock)
    _replace(
        signal,
        signal=system.set_signal_handler,
        getsignal=system.get_signal_handler,
        set_wakeup_fd=system.set_wakeup_fd,
        raise_signal=lambda signum: system.kill(system.getpid(), signum),
    )
    _replace(select, epoll=system.epoll)
    _replace(selectors.EpollSelector, _selector_cls=system.epoll)
    _replace(socket, socketpair=system.socketpair)
    _replace(uuid, uuid4=lambda: uuid.UUID(bytes=system.urandom(16), version=4))
    random.seed(system.urandom(16))

    # trio shuffles each batch of tasks with `_r`. The flag, which is meant for test tools, sorts the batch first.
    trio_run: Any = trio._core._run
    trio_run._r.seed(system.urandom(16))
    _replace(trio_run, perf_counter=clock, _ALLOW_DETERMINISTIC_SCHEDULING=True)
    trio_threads: Any = trio._core._thread_cache
    _replace(trio_threads, Thread=system.Thread, Lock=system.Lock, set_os_thread_name=None)
    entry_queue: Any = trio._core._entry_queue.EntryQueue
    _replace(entry_queue, __init__=_with_simulated_lock(entry_queue.__init__))
    policy: Any = asyncio.get_event_loop_policy()
    trio_locals = trio_run.GLOBAL_RUN_CONTEXT, trio._threads.PARENT_TASK_DATA, trio_run.sniffio_library
    scheduler.thread_locals += map(vars, (*trio_locals, policy._local))
    scheduler.on_load = _load_state


def _replace(owner: object, **values: object) -> None:
    for name, value in values.items():
        getattr(owner, name)  # A name that a new version has dropped must not go unnoticed.
        setattr(owner, name, value)


class _EntryLock(RLock):
    __slots__ = ()
    __module__ = "_thread"  # trio asserts this
    preempts = False  # the write that it guards is a switch point already


def _with_simulated_lock(init: Callable[[Any], None]) -> Callable[[Any], None]:
    """trio binds `threading.RLock` at import. A real lock does not exclude simulated threads from each other."""

    def new_init(entry_queue: Any) -> None:
        init(entry_queue)
        entry_queue.lock = _EntryLock()

    return new_init


def _refuse_real_thread(*args: object, **kwargs: object) -> None:
    raise SystemError("a real thread cannot run in the simulator: look up threading.Thread when the thread is made")


def _load_state(process: Process) -> None:
    """Switches the libraries to a process's state. Each process has its own copies of classes that are pickled by
    value, and its own idle threads of trio."""
    if not process.library_state:
        process.library_state = weakref.WeakKeyDictionary(), weakref.WeakValueDictionary(), {}
    by_class, by_id, idle_threads = process.library_state
    cloudpickle._DYNAMIC_CLASS_TRACKER_BY_CLASS = by_class
    cloudpickle._DYNAMIC_CLASS_TRACKER_BY_ID = by_id
    trio._core._thread_cache.THREAD_CACHE._idle_workers = idle_threads
