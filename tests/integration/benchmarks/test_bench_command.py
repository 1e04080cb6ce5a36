"""`make bench` measures whole programs, at a tiny scale and in this environment."""

from __future__ import annotations

import json
from importlib.util import find_spec
from pathlib import Path

import pytest

from benchmarks.command import main
from benchmarks.runner import SOURCE

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


@pytest.mark.parametrize("name", ["ten_numbers", pytest.param("everyday", marks=pytest.mark.long)])
def test_a_trial_writes_its_page_and_leaves_the_manual_alone(name: str, tmp_path: Path) -> None:
    published = (SOURCE / "docs" / "benchmarks.json").read_bytes()
    systems = ["ftray", *filter(find_spec, ("multiprocessing", "concurrent.futures", "joblib", "mpire"))]
    systems = [each for each in systems if name == "everyday" or each != "concurrent.futures"]
    assert main([f"published/{name}", "--scale=0.01", f"--systems={','.join(systems)}", f"--out={tmp_path}"]) == 0
    for outcomes in json.loads((tmp_path / "benchmarks.json").read_text())["rows"].values():
        assert len(outcomes) > 1 and all(seconds > 0 for [seconds] in outcomes.values())
    assert "| `Pool.map`, ten numbers |" in (tmp_path / "benchmarks.md").read_text("utf-8")
    assert (SOURCE / "docs" / "benchmarks.json").read_bytes() == published


@pytest.mark.parametrize(
    "name", ["memory/in-flight", *(pytest.param(name, marks=pytest.mark.long) for name in ("spot/kills", "compaction"))]
)
def test_a_suite_runs_on_ftray(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main([name, "--scale=0.01", "--systems=ftray", "--json"]) == 0
    assert all(row["systems"]["ftray"]["medians"]["value"] > 0 for row in json.loads(capsys.readouterr().out)["rows"])
