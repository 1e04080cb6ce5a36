"""The benchmark of the state API.

Role: as `measures.py`, for all systems. Ray's state API is served by its dashboard; ftray's needs none.
"""

from __future__ import annotations

import importlib
import time
from typing import Any

from benchmarks.micro import remote
from benchmarks.micro.measures import Samples, init_arguments
from ftray.cluster_utils import free_ports

TASKS = 10_000
SETTLE_S = 60.0
"""How long a system may take to report the tasks as finished."""


def list_tasks(system: Any) -> Samples:
    """Milliseconds for `list_tasks` to return 10,000 finished tasks."""
    arguments = init_arguments(system.__name__, {"num_cpus": 2})
    if system.__name__ == "ray":
        (port,) = free_ports(1)
        arguments |= {"include_dashboard": True, "dashboard_host": "127.0.0.1", "dashboard_port": port}
    system.init(**arguments)
    state = importlib.import_module(f"{system.__name__}.util.state")
    task = system.remote(remote.nothing)
    system.get([task.remote() for _ in range(TASKS)])
    deadline = time.monotonic() + SETTLE_S
    while True:
        started = time.perf_counter()
        rows = state.list_tasks(limit=TASKS, raise_on_missing_output=False)
        elapsed_s = time.perf_counter() - started
        finished = sum(row.state == "FINISHED" for row in rows)
        if finished == TASKS:
            yield elapsed_s * 1e3
        elif time.monotonic() > deadline:
            raise RuntimeError(f"only {finished} of {TASKS} tasks are listed as finished")
