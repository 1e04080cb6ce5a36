"""The plugin that keeps CI from skipping tests unnoticed."""

from __future__ import annotations

import re

import pytest
from support.plugins import required_tests
from support.processes import ROOT


@pytest.mark.parametrize(
    ("provided", "needs", "extra", "outcome"),
    [
        ("", {"s3"}, {}, "skipped"),
        ("history", {"s3"}, {}, "skipped"),
        ("history s3", set(), {}, "skipped"),
        ("s3", {"history", "s3"}, {}, "skipped"),
        (" history s3", {"s3"}, {}, "failed"),
        ("s3", {"s3"}, {"wasxfail": "known"}, "skipped"),
    ],
)
def test_a_skip_fails_only_if_all_needs_are_provided(monkeypatch, provided, needs, extra, outcome):
    monkeypatch.setenv(required_tests.VARIABLE, provided)
    report = pytest.TestReport(
        "tests/test_s3_roles.py::test", ("", 0, ""), {}, "skipped", ("", 0, "Skipped: no server"), "setup", **extra
    )
    required_tests.fail_if_provided(report, needs)
    assert report.outcome == outcome and "no server" in str(report.longrepr)


def test_ci_provides_each_need():
    script = (ROOT / ".ci" / "run").read_text()
    assert required_tests.VARIABLE in script
    assert set(" ".join(re.findall(r"(?m)^ *provide (.*)", script)).split()) == set(required_tests.NEEDS)
