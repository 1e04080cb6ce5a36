"""Runs a function in a forked process, and returns its result.

Role: shell. A simulated kernel takes over its interpreter for good, and killed threads are never unwound. So each run
gets a process of its own, whose exit reclaims everything.

Rules: nothing of the parent may influence a run. The child has no inherited descriptors, and the garbage collector runs
only when the simulation calls it. A run that uses too much CPU is stopped with the stack of the code that was running.
"""

from __future__ import annotations

import gc
import importlib
import os
import pickle
import pkgutil
import signal
import sys
import traceback
import warnings
from collections.abc import Callable
from functools import cache
from types import FrameType
from typing import NoReturn

from ftray.base import system

CPU_LIMIT_S = 30.0
RESULT_FD = 3
_PACKAGES = (
    "base.wire", "gcs", "store", "owner", "raylet", "worker", "api", "driver", "features.durable",
    "features.succession", "operations.node",
)  # fmt: skip
_MODULES = ("ftray.util.placement_group", "ftray.util.scheduling_strategies", "concurrent.futures.thread", "xxhash")
_NEED_OPTIONAL_LIBRARIES = (
    "ftray.features.durable.pickling.numpy_views",
    "ftray.features.durable.pickling.torch_views",
)

before_exit: list[Callable[[], object]] = []
"""Called in the child after its run, for tools that have to save their data, such as a coverage tracer."""


class RunAbortedError(Exception):
    """The forked process gave no result: it crashed, or some code never yielded."""


@cache
def _import_runtime() -> None:
    """Imports everything once, in the parent. Per-process state must be declared before the kernel is installed."""
    for name in _PACKAGES:
        package = importlib.import_module(f"ftray.{name}")
        for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
            if module.name not in _NEED_OPTIONAL_LIBRARIES:
                importlib.import_module(module.name)
    for name in _MODULES:
        importlib.import_module(name)


def isolated[T](function: Callable[[], T], cpu_limit_s: float = CPU_LIMIT_S) -> T:
    """Calls `function` in a child. Its result must be picklable. Raises RunAbortedError."""
    _import_runtime()
    reader, writer = os.pipe()
    # The child uses no lock of the parent's other threads.
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
        pid = os.fork()
    if pid == 0:
        _run_child(function, writer, cpu_limit_s)
    os.close(writer)
    try:
        with open(reader, "rb") as pipe:
            data = pipe.read()
    except BaseException:
        os.kill(pid, signal.SIGKILL)
        raise
    finally:
        code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    if code:
        raise RunAbortedError(f"the process that ran the seed ended with {ended_with(code)}")
    failure, result = pickle.loads(data)
    if failure:
        raise RunAbortedError(failure)
    value: T = result
    return value


def ended_with(code: int) -> str:
    """Describes the return code of a run's process."""
    return f"signal {signal.Signals(-code).name}" if code < 0 else f"exit code {code}"


def _run_child(function: Callable[[], object], writer: int, cpu_limit_s: float) -> NoReturn:
    def on_cpu_limit(signum: int, frame: FrameType | None) -> None:
        stack = "".join(traceback.format_stack(frame, limit=12))
        _finish(f"the run used more than {cpu_limit_s:g} s of CPU time, and was stopped here:\n{stack}", None)

    try:
        gc.disable()
        gc.freeze()
        system.set_parent_death_signal(signal.SIGKILL)
        os.dup2(writer, RESULT_FD)
        system.close_all_but((RESULT_FD,))
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        signal.signal(signal.SIGPROF, on_cpu_limit)
        signal.setitimer(signal.ITIMER_PROF, cpu_limit_s)
        warnings.resetwarnings()
        warnings.simplefilter("ignore")
        sys.argv = ["simulated"]
        _finish("", function())
    except BaseException:
        _finish(traceback.format_exc(), None)
    finally:
        os._exit(70)


def _finish(failure: str, result: object) -> None:
    data = pickle.dumps((failure, result))
    for save in before_exit:
        save()
    with open(RESULT_FD, "wb") as pipe:
        pipe.write(data)
    os._exit(0)
