"""Turns a child of the runner into `script.py`, because workers get a script's functions by value.

Role: shell.
"""

from __future__ import annotations

import importlib
import os
import sys
from dataclasses import replace
from pathlib import Path

from benchmarks.processes import FTRAY_RUN
from benchmarks.protocol import Recorder, Request

SCRIPT = Path(__file__).with_name("script.py")


def read_library(request: Request, recorder: Recorder) -> None:
    """Brings the library into the page cache. Otherwise the first system would have to read it from disk."""
    importlib.import_module(request.arguments["library"])


def measure(request: Request, recorder: Recorder) -> None:
    """Ray Tune imports ray, so on ftray that case runs under `ftray run`."""
    launcher = [sys.executable]
    if request.arguments["case"] == "tune" and request.system == "ftray":
        launcher = FTRAY_RUN
        request = replace(request, system="ray")
    os.execv(sys.executable, [*launcher, str(SCRIPT), request.encode()])
