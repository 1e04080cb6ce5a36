"""`make benchmarks` measures the everyday programs on both sides, at a tiny scale."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from ftray.perf.memory.launch import CHECKOUT, TESTS


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("name", ["map_integers", pytest.param("everyday", marks=pytest.mark.long)])
def test_a_trial_writes_its_page_and_leaves_the_manual_alone(name: str, tmp_path: Path) -> None:
    published = (CHECKOUT / "docs" / "benchmarks.json").read_bytes()
    command = [sys.executable, "-m", "ftray.perf.published", name, "--scale=0.01", f"--out={tmp_path}"]
    subprocess.run(command, env={**os.environ, "PYTHONPATH": f"{CHECKOUT}{os.pathsep}{TESTS}"}, check=True)
    for outcomes in json.loads((tmp_path / "benchmarks.json").read_text())["rows"].values():
        [ours], [theirs] = outcomes.values()
        assert ours > 0 and theirs > 0
    assert "| `Pool.map`, a million integers |" in (tmp_path / "benchmarks.md").read_text("utf-8")
    assert (CHECKOUT / "docs" / "benchmarks.json").read_bytes() == published
