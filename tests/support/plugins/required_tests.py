"""A plugin that fails skipped tests whose ids start with one of the paths in FTRAY_REQUIRED_TESTS.

Tests skip themselves where a program, a right or the git history is missing. `.ci/run` provides those and names the
tests here, so that they cannot stop running unnoticed.
"""

from __future__ import annotations

import os

import pytest

VARIABLE = "FTRAY_REQUIRED_TESTS"


def fail_if_required(report):
    required = tuple(os.environ.get(VARIABLE, "").split())
    if report.skipped and not hasattr(report, "wasxfail") and report.nodeid.startswith(required):
        report.outcome = "failed"
        report.longrepr = f"{VARIABLE} requires this test. {report.longrepr[2]}"
    return report


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport():
    return fail_if_required((yield))


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_make_collect_report():
    return fail_if_required((yield))
