"""Tune, Train and Data of the installed Ray run on ftray. The programs in ray_libraries/ check their own results."""

from __future__ import annotations

import os
import re
import subprocess
from pathlib import Path

import pytest
from libraries.harness import FTRAY_RUN
from libraries.telemetry import private_home

PROGRAMS = Path(__file__).parent / "ray_libraries"


@pytest.mark.parametrize("faults", [False, True], ids=["undisturbed", "faults"])
@pytest.mark.parametrize("library", ["tune", "train", "data"])
def test_cases(library: str, faults: bool, tmp_path: Path) -> None:
    program = PROGRAMS / f"{library}_cases.py"
    names = re.findall(r"^def case_(\w+)", program.read_text(), re.MULTILINE)
    cases = [name for name in names if name.startswith("killed_") == faults]
    assert cases
    done = subprocess.run(
        [*FTRAY_RUN, str(program), *cases],
        env={**os.environ, **private_home(tmp_path / "home")}, cwd=tmp_path, stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, errors="replace",
    )  # fmt: skip
    assert done.returncode == 0, done.stdout[-10_000:]
