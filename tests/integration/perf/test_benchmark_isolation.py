"""The benchmarks give Ray a private home. A module named `ray` records what it finds, so that Ray itself never runs."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import pytest

from ftray.perf.environment import version_of
from ftray.perf.micro.definitions import BENCHMARKS
from ftray.perf.runner import BenchmarkError, measure

RECORDER = """
import json, os, pathlib
home = pathlib.Path.home()
found = [str(home), (home / "ray_bootstrap_config.yaml").read_text(), os.environ["RAY_USAGE_STATS_ENABLED"]]
pathlib.Path(__file__).with_name("found").write_text(json.dumps(found))
raise SystemExit("recorded")
"""


@pytest.mark.parametrize("step", ["version", "benchmark"])
def test_ray_is_imported_with_a_private_home(step: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "ray.py").write_text(RECORDER)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("RAY_USAGE_STATS_ENABLED", "1")
    with pytest.raises(BenchmarkError, match="recorded"):
        version_of(sys.executable, "ray") if step == "version" else measure(BENCHMARKS[0], "ray", sys.executable, 1)
    home, configuration, statistics = json.loads((tmp_path / "found").read_text())
    assert (json.loads(configuration), statistics) == ({}, "0")
    assert not Path(home).exists()
