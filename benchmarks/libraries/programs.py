"""Measures a library's script on three nodes, in a child of the runner.

Role: shell.
"""

from __future__ import annotations

import importlib
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from benchmarks.libraries.harness import PROGRAMS, environment_of, running, three_nodes
from benchmarks.processes import FTRAY_RUN
from benchmarks.protocol import Recorder, Request
from benchmarks.rows import VALUE


@contextmanager
def _cluster(system: str) -> Iterator[tuple[list[str], dict[str, str]]]:
    """Yields the command and the environment variables with which a script runs on a new cluster."""
    with three_nodes(importlib.import_module(f"{system}.cluster_utils").Cluster) as cluster:
        yield [sys.executable] if system == "ray" else FTRAY_RUN, environment_of(cluster)


def rounds(request: Request, recorder: Recorder) -> None:
    """Records each round of a workload but the first."""
    folder = Path("workload").absolute()
    folder.mkdir()
    with _cluster(request.system) as (launcher, variables):
        with running(
            request.arguments["workload"], folder, variables, launcher=launcher, rounds=1 + request.count
        ) as run:
            run.finish()
    for seconds, cpu_s in run.rounds[1:]:
        recorder.sample({VALUE: seconds, "cpu_s": cpu_s})


def rate(request: Request, recorder: Recorder) -> None:
    """Records the sample that a script prints as JSON."""
    with _cluster(request.system) as (launcher, variables):
        command = [*launcher, str(PROGRAMS / request.arguments["script"]), request.arguments["case"]]
        output = subprocess.check_output(command, env={**os.environ, **variables}, text=True)
    recorder.sample(json.loads(next(line for line in output.splitlines() if line.startswith("{"))))
