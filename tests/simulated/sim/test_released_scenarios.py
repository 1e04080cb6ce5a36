"""Scenario files are a stored format. Each file in `released_scenarios/` was written by the release that it is named
after.

These files are no regression tests. A scenario stops reaching its bug when the runtime's timing changes, so a bug that
a search has found gets a scripted test (docs/internals/searches.md).
"""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from property_tests.searches.cluster import scenario_files
from property_tests.searches.cluster.runner import run_scenario

pytestmark = pytest.mark.heavy

FOLDER = Path(__file__).parent / "released_scenarios"
RELEASES = ("5f46064", "5331cec", "bb2c3bf")


def assert_contains(read, written):
    """Everything that was written has been read. Later releases may add keys."""
    if isinstance(written, dict):
        for key, value in written.items():
            assert_contains(read[key], value)
    elif isinstance(written, list):
        for read_item, written_item in zip(read, written, strict=True):
            assert_contains(read_item, written_item)
    else:
        assert read == written


@pytest.mark.parametrize("release", RELEASES)
def test_a_file_that_a_release_has_written_loads_and_runs(release):
    path = FOLDER / f"{release}.json"
    scenario = scenario_files.read(path)
    assert_contains(json.loads(scenario_files.encode(scenario)), json.loads(path.read_text()))
    report = run_scenario(scenario)
    assert report.ok, report.message
    assert any("FAULT" in line and "skipped" not in line for line in report.log)
