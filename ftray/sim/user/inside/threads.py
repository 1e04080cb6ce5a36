"""Makes the standard library's own `Thread` class start simulated threads.

Role: part of the simulated kernel. The runtime keeps the kernel's small class. Users and libraries need the real one,
with its subclasses, names and handling of exceptions.
"""

from __future__ import annotations

import _thread
import concurrent.futures.thread
import copyreg
import itertools
import sys
import threading
import traceback
from typing import Any, NoReturn

from ftray.base import system
from ftray.sim.kernel import threads
from ftray.sim.kernel.processes import Process
from ftray.sim.kernel.scheduler import KernelThread, running
from ftray.sim.user.inside import stand_ins

Thread = threading.Thread
Timer = threading.Timer


def install() -> None:
    for name in ("join", "is_alive", "ident", "native_id"):
        setattr(Thread, name, vars(threads.Thread)[name])
    for name, value in (("start", _start), ("kernel_thread", None), ("__repr__", _describe)):
        setattr(Thread, name, value)
    vars(threading).update(Thread=Thread, Timer=Timer)
    vars(_thread).update(start_new_thread=threads.start_new_thread)
    stand_ins.point(
        "threading",
        get_native_id=system.get_ident,
        active_count=lambda: len(running.thread.process.threads),
        enumerate=lambda: [each.handle for each in running.thread.process.threads],
    )
    for kind in (threads.Lock, threads.RLock):
        copyreg.pickle(kind, _refuse_to_pickle)
    # Executors keep futures and threads in sets, whose order would follow their addresses.
    numbers = itertools.count(1)

    def number(self: object) -> int:
        found: int = vars(self).get("_ftray_number") or vars(self).setdefault("_ftray_number", next(numbers))
        return found

    Thread.__hash__ = concurrent.futures.Future.__hash__ = number  # type: ignore[method-assign]


def _start(self: Any) -> None:
    def run() -> None:
        try:
            self.run()
        except SystemExit:
            pass
        except BaseException:
            if threading.excepthook is threading.__excepthook__:
                print(f"Exception in thread {self.name}:\n{traceback.format_exc()}", end="", file=sys.stderr)
            else:
                threading.excepthook(threading.ExceptHookArgs((*sys.exc_info(), self)))

    if self.kernel_thread is not None:
        raise RuntimeError("threads can only be started once")
    self.kernel_thread = KernelThread(running.thread.process, run, self)
    self.kernel_thread.wake()


def _describe(self: Any) -> str:
    return f"<{type(self).__name__}({self.name}, {self.ident})>"


def _refuse_to_pickle(lock: object) -> NoReturn:
    raise TypeError("cannot pickle '_thread.lock' object")


def join_at_exit(process: Process) -> None:
    """Waits for the threads that would keep a real interpreter alive."""
    queues: Any = concurrent.futures.thread._threads_queues
    while left := [x.handle for x in process.threads if isinstance(x.handle, Thread) and not x.handle.daemon]:
        if left[0] in queues:
            executor = vars(left[0])["_args"][0]()
            if executor is not None:
                executor.shutdown(wait=False)
        left[0].join()
