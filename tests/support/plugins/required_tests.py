"""A plugin that fails a skipped test if all that its `needs` markers name is listed in FTRAY_TEST_PROVIDED.

Tests skip themselves where a program, a right or the git history is missing. `.ci/run` lists what it provides, so that
those tests cannot stop running unnoticed.
"""

from __future__ import annotations

import os

import pytest

VARIABLE = "FTRAY_TEST_PROVIDED"
NEEDS = ("azure", "chromium", "history", "namespaces", "prometheus", "s3", "sshd")


def fail_if_provided(report, needs):
    provided = set(os.environ.get(VARIABLE, "").split())
    if report.skipped and not hasattr(report, "wasxfail") and needs and needs <= provided:
        report.outcome = "failed"
        report.longrepr = f"This test must run, because {VARIABLE} lists all that it needs. {report.longrepr[2]}"
    return report


def needs_of(item: pytest.Item) -> set[str]:
    return {name for marker in item.iter_markers("needs") for name in marker.args}


def pytest_itemcollected(item: pytest.Item) -> None:
    if unknown := needs_of(item).difference(NEEDS):
        raise pytest.UsageError(f"{item.nodeid} needs {sorted(unknown)}, which CI never provides: use one of {NEEDS}")


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item: pytest.Item):
    return fail_if_provided((yield), needs_of(item))
