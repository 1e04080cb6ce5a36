"""The plugin that keeps CI from skipping tests unnoticed."""

from __future__ import annotations

import pytest
from support.plugins import required_tests


@pytest.mark.parametrize(
    ("required", "extra", "outcome"),
    [
        ("", {}, "skipped"),
        ("tests/other.py", {}, "skipped"),
        (" tests/other.py tests/test_s3", {}, "failed"),
        ("tests/test_s3", {"wasxfail": "known"}, "skipped"),
    ],
)
def test_only_a_required_skip_fails(monkeypatch, required, extra, outcome):
    monkeypatch.setenv(required_tests.VARIABLE, required)
    report = pytest.TestReport(
        "tests/test_s3_roles.py::test", ("", 0, ""), {}, "skipped", ("", 0, "Skipped: no server"), "setup", **extra
    )
    required_tests.fail_if_required(report)
    assert report.outcome == outcome and "no server" in str(report.longrepr)
