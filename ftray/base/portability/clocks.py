"""The real clocks, also in a program or task whose test has frozen or moved time.

Role: shell. Other modules read these clocks through `system.py`.

freezegun replaces the functions of `time` in every module that has them, and finds them by their identity. A mock
replaces them in `time` itself, perhaps before ftray is imported. Neither touches a second instance of that built-in
module, whose functions are as fast as the first one's. time-machine changes the C function behind both instances.

Rejected: freezegun's list of ignored modules (it looks at the callers too, so a task would get the real time).
"""

from __future__ import annotations

import sys
import time
from importlib.machinery import BuiltinImporter, PathFinder

from ftray.base.portability.platforms import IS_LINUX

TYPE_CHECKING = False
if TYPE_CHECKING:
    _time = time
else:
    _time = BuiltinImporter.create_module(time.__spec__)

_CLOCK_REALTIME_COARSE = 5
"""Linux's wall clock with a resolution of a few milliseconds, which time-machine leaves alone."""

monotonic = _time.perf_counter
"""On Linux and macOS this is the clock of `time.monotonic`, which some releases of time-machine replace."""
sleep = _time.sleep


def _untravelled_time() -> float:
    """Seconds since the epoch."""
    if "time_machine" in sys.modules and IS_LINUX and _is_travelling():
        return _time.clock_gettime(_CLOCK_REALTIME_COARSE)
    return _time.time()


def _is_travelling() -> bool:
    try:
        return bool(sys.modules["time_machine"].escape_hatch.is_travelling())
    except AttributeError, KeyError:  # Another thread is still importing it, or it is a module of the program.
        return False


# Each task reads this clock, so it is the built-in function unless time-machine is installed.
wall_time = _untravelled_time if PathFinder.find_spec("time_machine") else _time.time
