"""What a fork server or library server does for its workers before the fork, and what each does right after it.

Role: shell. The module of the workers' function may have `prepare`, which is called before the first fork with the same
argument, and `prepare_libraries`, which is called before a library server imports any.
"""

from __future__ import annotations

import contextlib
import gc
import importlib
import os
import signal
import sys
import traceback
import types
from collections.abc import Callable, Collection
from typing import NoReturn

import msgspec

from ftray.base import system
from ftray.base.wire.termination import termination_flags
from ftray.raylet.workers import other_python
from ftray.raylet.workers.fork_messages import Fork

MARK_MODULUS = (1 << 61) - 1
KILL_ROUNDS_MAX = 100


def die_with_parent(parent_pid: int, signum: int) -> None:
    """Asks for `signum` when the parent dies; ends this process at once if it has died already."""
    system.set_parent_death_signal(signum)
    if system.getppid() != parent_pid:
        system.exit_now(0)


def mark_of(worker_id: bytes, pid: int) -> int:
    """The mark of a worker and all its descendants. A pid alone is reused, and so is an id, by a successor."""
    return (int.from_bytes(worker_id) << 32 | pid) % MARK_MODULUS


def signal_marked(marks: Collection[int], signum: int, but: int = 0) -> None:
    """Signals each process with one of these marks once. SIGKILL also reaches those that they start meanwhile."""
    done = {but}
    for _ in range(KILL_ROUNDS_MAX if signum == signal.SIGKILL else 1):
        if not marks or not (found := sorted(system.marked_processes(marks).keys() - done)):
            return
        done.update(found)
        for pid in found:
            with contextlib.suppress(ProcessLookupError, PermissionError):
                system.kill(pid, signum)


class WorkerProgram:
    """`entry` is `module:function`, called with the decoded start in each worker. Workers inherit `kept_fds`."""

    def __init__(self, entry: str, start_type: str, kept_fds: tuple[int, ...]) -> None:
        self.entry = entry
        self.start_type = start_type
        self.kept_fds = kept_fds
        self._is_prepared = False

    def warm_up(self) -> None:
        """Does what is the same for all workers. Each page that a worker writes instead is copied for it."""
        names = self.entry.partition(":"), self.start_type.partition(":")
        self._function, start_type = (getattr(importlib.import_module(path), name) for path, _, name in names)
        self._decode = msgspec.msgpack.Decoder(start_type).decode
        if system.owns_interpreter:
            sys.modules["__main__"] = types.ModuleType("__main__")  # a worker's main program is not the node's
            sys.argv = [""]
            gc.freeze()  # without a collection: imports leave little garbage, and it would copy every inherited page
            gc.disable()

    def call_if_defined(self, name: str, *arguments: object) -> None:
        if function := getattr(sys.modules[self._function.__module__], name, None):
            function(*arguments)

    def prepare(self, start: bytes) -> None:
        """Call before each fork."""
        if system.owns_interpreter and not self._is_prepared:
            self._is_prepared = True
            self.call_if_defined("prepare", self._decode(start))
            gc.freeze()

    def run(self, request: Fork, fds: tuple[int, ...], python: str, attach: Callable[[], None]) -> NoReturn:
        """Turns a new process into a worker. `fds` are its stdout and stderr. `attach` ties it to the fork server."""
        code = 70
        start = request.start
        try:
            reset_signals()
            system.setpgid(0, 0)
            system.mark_process(mark_of(request.worker_id, system.getpid()))
            attach()
            system.set_process_name("ftray:worker")
            null = system.open_fd(os.devnull, os.O_RDONLY)
            system.dup2(null, 0)
            system.dup2(fds[0], 1)
            system.dup2(fds[1], 2)
            if python:
                flags_fd = termination_flags().fd
                system.close_all_but((flags_fd, *self.kept_fds))
                other_python.execute(
                    python, request.hash_seed, self.entry, self.start_type, start, flags_fd, self.kept_fds
                )
            system.close_all_but(self.kept_fds)
            if system.owns_interpreter:
                gc.enable()
            self._function(self._decode(start))
            code = 0
        except SystemExit as stop:
            code = stop.code if isinstance(stop.code, int) else 1
        except BaseException:
            traceback.print_exc()
        finally:
            try:
                sys.stdout.flush()
                sys.stderr.flush()
            finally:
                system.exit_now(code)


def reset_signals() -> None:
    """Gives a child of the fork server the handlers of a new interpreter."""
    system.set_wakeup_fd(-1)
    system.set_signal_handler(signal.SIGCHLD, signal.SIG_DFL)
    system.set_signal_handler(signal.SIGTERM, signal.SIG_DFL)
    system.set_signal_handler(signal.SIGINT, signal.default_int_handler)
    system.pthread_sigmask(signal.SIG_SETMASK, ())
