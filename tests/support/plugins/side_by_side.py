"""A plugin for runs in several processes (`make test`), registered by the conftest modules of both test trees.

pytest-xdist gives each process whole modules, so that a module's session is started once. Tests that count what a call
costs are marked `alone`: while one runs, the other processes rest between two tests.

Rejected: a second run of pytest for the tests that are alone (two closing lines, and `-x` would not end both); hooks in
the conftest modules themselves (pytest calls those of both trees for each test).
"""

from __future__ import annotations

import fcntl
import os
import random
import sys
from collections.abc import Generator
from pathlib import Path

import pytest

HERE = Path(__file__)
TURN, PLACE = HERE, HERE.with_name("required_tests.py")
"""Files that are there anyway, to be locked."""


def register(config: pytest.Config) -> None:
    """Makes this module a plugin, unless it is one."""
    if not config.pluginmanager.has_plugin(__name__):
        config.pluginmanager.register(sys.modules[__name__], __name__)


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector) -> Generator[None, pytest.CollectReport, object]:
    """Each process imports the modules in an order of its own. In a fresh clone, it then finds many of them compiled by
    the others, and compiling is most of the work of collecting."""
    report = yield
    if isinstance(collector, pytest.Directory) and hasattr(collector.config, "workerinput"):
        random.Random(collector.config.workerinput["workerid"]).shuffle(report.result)
    return report


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """All processes need the same names of tests, in the same order. Modules with slow tests go first, so that no
    process is left with a long one at the end."""
    for item in items:
        if " at 0x" in item.nodeid:
            raise pytest.UsageError(f"{item.nodeid}: the address in its name changes; give the parameters other ids")
    if hasattr(config, "workerinput"):
        long = {item.path for item in items if item.get_closest_marker("slow")}
        items.sort(key=lambda item: (item.path not in long, item.path))


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """Holds a place among the running tests, or for a test that is alone the only one."""
    if "PYTEST_XDIST_WORKER" not in os.environ:
        return (yield)
    with open(TURN) as turn, open(PLACE) as place:
        fcntl.flock(turn, fcntl.LOCK_EX)  # who waits for the others to rest keeps them from beginning another test
        fcntl.flock(place, fcntl.LOCK_EX if item.get_closest_marker("alone") else fcntl.LOCK_SH)
        fcntl.flock(turn, fcntl.LOCK_UN)
        try:
            return (yield)
        finally:
            fcntl.flock(place, fcntl.LOCK_UN)  # by closing it alone, it would stay with what the test has forked
