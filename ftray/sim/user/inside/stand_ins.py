"""Stand-ins for the standard library's clocks, randomness and process functions.

Role: part of the simulated kernel. Libraries are imported once, before any run, and keep what they import by name or
use as a default argument. So each such function is replaced early with an object whose target a run can change.
"""

from __future__ import annotations

import importlib
import queue
import sys
from collections.abc import Callable
from typing import Any

from ftray.chaos.evidence.stand_in import StandIn

NAMES = {
    "time": (
        "time time_ns monotonic monotonic_ns perf_counter perf_counter_ns process_time process_time_ns thread_time "
        "thread_time_ns clock_gettime clock_gettime_ns sleep localtime gmtime ctime asctime strftime"
    ),
    "os": "urandom getrandom getpid getppid kill killpg _exit abort write",
    "threading": "Lock RLock get_ident get_native_id current_thread main_thread enumerate active_count",
    "signal": "signal getsignal raise_signal alarm setitimer",
    "atexit": "register unregister",
    "fcntl": "flock lockf",
    "uuid": "uuid4",
}
_KEPT = ("posix", "_thread", "_signal", "ftray.base.system")


_all: dict[str, StandIn] = {}


def install() -> None:
    """Puts the stand-ins into their modules, and into those that have imported the functions already."""
    for module, names in NAMES.items():
        for name in names.split():
            if (function := getattr(importlib.import_module(module), name, None)) is not None:
                _all[f"{module}.{name}"] = StandIn(module, name, function)
    vars(queue)["SimpleQueue"] = vars(queue)["_PySimpleQueue"]  # It waits on locks that are made with it.
    by_id = {id(each.real): each for each in _all.values()}
    for module, loaded in sys.modules.copy().items():
        if module not in _KEPT and not module.startswith("ftray.sim."):
            values = getattr(loaded, "__dict__", {})
            for name in [name for name, value in values.items() if id(value) in by_id]:
                setattr(loaded, name, by_id[id(values[name])])


def adopt_replacements() -> None:
    """Makes the kernel's replacements the targets of the stand-ins that they have displaced."""
    for each in _all.values():
        module = sys.modules[each.__module__]
        if (found := getattr(module, each.__name__)) is not each:
            each.target = found
            setattr(module, each.__name__, each)


def point(module: str, **targets: Callable[..., Any]) -> None:
    for name, target in targets.items():
        if (found := _all.get(f"{module}.{name}")) is not None:
            found.target = target


def real(name: str) -> Callable[..., Any]:
    """The original of a function such as "os.write"."""
    return _all[name].real
