"""Threads that import Ray's modules at the same time, as those of a threaded actor do."""

from __future__ import annotations

import pytest
from support.processes import run_driver

PROGRAM = """
import sys, threading
import ftray.compat
ftray.compat.install()
import ray, ray.util

NEEDED = "ftray.compat.raylibs"
assert NEEDED not in sys.modules
has_begun, is_wanted = threading.Event(), threading.Event()

def pause_inside(frame, event, argument):
    if frame.f_globals.get("__name__") == NEEDED:
        has_begun.set()
        is_wanted.wait()

def notice_import(frame, event, argument):
    if frame.f_code.co_name == "import_module" and frame.f_locals["name"] == NEEDED:
        is_wanted.set()

threading.setprofile(pause_inside)
threading.Thread(target=__import__, args=[NEEDED]).start()
has_begun.wait()
sys.setprofile(notice_import)
import ray.util.timer
"""


@pytest.mark.heavy
@pytest.mark.cold_starts
def test_the_finder_needs_a_module_that_another_thread_has_begun_to_import() -> None:
    run_driver(PROGRAM).close()
