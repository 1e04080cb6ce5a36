"""Runs a program of this suite in a child of the runner, after a small run that warms its code.

Role: shell.
"""

from __future__ import annotations

from benchmarks.envelope.calls import Calls, DaskCalls, RayCalls
from benchmarks.processes import pin_to_cpus
from benchmarks.protocol import Recorder, Request, load
from benchmarks.systems import Dask, started

COUNT_MIN = 8


def measure(request: Request, recorder: Recorder) -> None:
    pin_to_cpus()
    program = load(request.program)
    with started(request.system, round(request.settings["store_mb"] * 1e6)) as system:
        system.warm([program.__module__])
        calls: Calls = DaskCalls(system.client) if isinstance(system, Dask) else RayCalls(system.api)
        program(calls, COUNT_MIN)
        recorder.sample(program(calls, max(COUNT_MIN, round(request.arguments["count"] * request.scale))))
