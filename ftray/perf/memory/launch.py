"""Takes each measurement in a fresh process, with a temporary folder for its home, its session and its spill files."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import ftray
from ftray.perf.isolation import private_home
from ftray.perf.memory.rows import Row

CHECKOUT = Path(ftray.__file__).resolve().parents[1]
TESTS = Path(__file__).resolve().parents[1]
LOG_TAIL_CHARS = 4_000


class MeasurementError(Exception):
    """A measurement failed, gave a wrong result, or took too long."""


@dataclass(frozen=True)
class Setup:
    scale: float
    store_bytes: int
    timeout_s: float
    tables: str = ""
    other: Path | None = None


def measure(row: Row, system: str, setup: Setup) -> dict[str, float]:
    """The figures of one row on one system. Raises MeasurementError, with the end of the process's output."""
    request = {
        "program": row.program,
        "arguments": {**row.arguments, **row.rivals.get(system, {})},
        "system": system if system in ("ray", "dask") else "nodes" if row.on_nodes else "ftray",
        "scale": setup.scale,
        "store_bytes": setup.store_bytes,
        "session": row.session,
        "tables": setup.tables,
    }
    program = [sys.executable, "-m", "ftray.perf.memory.child"]
    return run_child(program, request, setup.timeout_s, checkout=setup.other if system == "other" else CHECKOUT)


def run_child(
    program: Sequence[str],
    request: Mapping[str, Any],
    timeout_s: float,
    *,
    checkout: Path | None = CHECKOUT,
    variables: Mapping[str, str] | None = None,
) -> dict[str, float]:
    """Runs `program REQUEST RESULT`, and returns the figures in the file RESULT. Raises MeasurementError."""
    with tempfile.TemporaryDirectory() as folder:
        result = Path(folder, "result.json")
        log = Path(folder, "output.log")
        command = [*program, json.dumps(request), str(result)]
        environment = {**_environment(folder, checkout), **(variables or {})}
        with log.open("wb") as output:
            pipes = {"stdin": subprocess.PIPE, "stdout": output, "stderr": output}
            with subprocess.Popen(command, cwd=folder, env=environment, **pipes) as child:
                try:
                    problem = f"exit code {child.wait(timeout_s)}"
                except subprocess.TimeoutExpired:
                    problem = f"not done after {timeout_s:g} s"
        if child.returncode != 0:
            raise MeasurementError(f"{problem}\n{log.read_text(errors='replace')[-LOG_TAIL_CHARS:]}")
        return json.loads(result.read_text())


def _environment(folder: str, checkout: Path | None) -> dict[str, str]:
    inherited = {name: value for name, value in os.environ.items() if name not in ("FTRAY_ADDRESS", "RAY_ADDRESS")}
    return {
        **inherited,
        **private_home(folder),
        "PYTHONPATH": f"{checkout}{os.pathsep}{TESTS}",
        "TMPDIR": folder,
        "RAY_TMPDIR": folder,
        "FTRAY_SESSION_ROOT": os.path.join(folder, "ftray"),
        "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",  # Ray then uses the loopback address, on Linux too.
    }
