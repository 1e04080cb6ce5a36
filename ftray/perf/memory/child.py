"""`python -m ftray.perf.memory.child REQUEST RESULT`: takes one measurement, and writes its figures to the file RESULT.

REQUEST is JSON, from `launch.py`. Nothing that the measurement starts outlives this process, which stops when its
standard input closes.
"""

from __future__ import annotations

import importlib
import json
import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

from ftray.perf.memory.run import Run
from ftray.perf.memory.systems import CPUS, started
from ftray.perf.processes import keep


def load(program: str) -> Callable[..., None]:
    module, _, function = program.partition(":")
    return getattr(importlib.import_module(f"ftray.perf.memory.{module}"), function)


def measure(request: dict[str, Any], result: Path) -> None:
    os.sched_setaffinity(0, sorted(os.sched_getaffinity(0))[:CPUS])
    program = load(request["program"])
    with started(request["system"], request["store_bytes"], **request["session"]) as system:
        run = Run(system, request["scale"], request["tables"])
        program(run, **request["arguments"])
        result.write_text(json.dumps(run.figures))


if __name__ == "__main__":
    sys.exit(keep(lambda: measure(json.loads(sys.argv[1]), Path(sys.argv[2]))))
