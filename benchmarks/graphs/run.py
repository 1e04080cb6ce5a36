"""Times a workload of this suite in a child of the runner.

Role: shell. The time includes building and optimising the graph. A small run comes first, because Dask, pandas and
xarray import much only when it is first used.
"""

from __future__ import annotations

import time

from benchmarks.processes import pin_to_cpus
from benchmarks.protocol import Recorder, Request, load
from benchmarks.systems import started

WARM_UP_SCALE = 0.02


def measure(request: Request, recorder: Recorder) -> None:
    pin_to_cpus()
    workload = load(request.program)
    with started(request.system, round(request.settings["store_mb"] * 1e6)) as system, system.as_dask_scheduler():
        system.warm([workload.__module__])
        workload(request.scale * WARM_UP_SCALE)
        began = time.perf_counter()
        checksum = workload(request.scale)
        seconds = time.perf_counter() - began
    recorder.checksum(checksum)
    recorder.sample(seconds)
