"""The benchmark of job submission.

Role: as `measures.py`, for all systems; each uses its own dashboard and its own `JobSubmissionClient`.
"""

from __future__ import annotations

import asyncio
import importlib
import shlex
import sys
import time
from typing import Any

from benchmarks.micro.measures import Samples, init_arguments
from ftray.cluster_utils import free_ports

MARK = "first-output"


def first_output(system: Any) -> Samples:
    """Milliseconds from `submit_job` until a client that follows the logs has the line that a Python script prints."""
    (port,) = free_ports(1)
    arguments = init_arguments(system.__name__, {"num_cpus": 2})
    system.init(**arguments | {"include_dashboard": True, "dashboard_host": "127.0.0.1", "dashboard_port": port})
    api = importlib.import_module(f"{system.__name__}.job_submission")
    client = api.JobSubmissionClient(f"http://127.0.0.1:{port}")
    # Ray's logs quote the command, so it must not contain the mark.
    entrypoint = shlex.join([sys.executable, "-c", f"print({MARK[::-1]!r}[::-1])"])

    async def run_job() -> float:
        started = time.perf_counter()
        took_ms = 0.0
        job_id = client.submit_job(entrypoint=entrypoint)
        async for text in client.tail_job_logs(job_id):
            if MARK in text:
                took_ms = (time.perf_counter() - started) * 1000
        if not took_ms:
            raise RuntimeError(f"the job printed nothing: {client.get_job_info(job_id).message}")
        return took_ms

    asyncio.run(run_job())  # A warm-up.
    while True:
        yield asyncio.run(run_job())
