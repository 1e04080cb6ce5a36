"""Runs one microbenchmark in a child of the runner.

Role: shell, standard library only. A program is a generator of samples. For ftray and Ray it takes the system's module,
and a baseline's program takes nothing.
"""

from __future__ import annotations

import importlib
from typing import Any

from benchmarks.micro import sampling
from benchmarks.micro.measures import init_arguments
from benchmarks.protocol import Recorder, Request, load


def measure(request: Request, recorder: Recorder) -> None:
    program = load(request.program)
    if request.system not in ("ftray", "ray"):
        recorder.take(program())
        return
    system: Any = importlib.import_module(request.system)
    arguments = dict(request.arguments)
    if "count" in arguments:
        arguments["count"] = max(2, round(arguments["count"] * request.scale))
    if "session" in request.settings:
        system.init(**init_arguments(request.system, request.settings["session"]))
    try:
        with sampling.usage_recorded_if_asked():
            recorder.take(program(system, **arguments))
    finally:
        system.shutdown()
