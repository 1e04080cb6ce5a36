"""Replays random scenarios that once found a bug."""

from __future__ import annotations

from pathlib import Path

import pytest

from ftray.sim.cluster import scenario_files
from ftray.sim.cluster.runner import run_scenario

pytestmark = pytest.mark.heavy

SCENARIOS = sorted((Path(__file__).parent / "scenarios").glob("*.json"))


@pytest.mark.parametrize("path", SCENARIOS, ids=lambda path: path.stem)
def test_scenario_passes(path):
    report = run_scenario(scenario_files.read(path))
    assert report.ok, report.message
