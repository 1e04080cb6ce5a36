"""Setup of all tests in this tree: the hypothesis profile, and Ctrl-C as programs know it.

A shell starts its background jobs with SIGINT ignored, which they hand on to what they start: tests of it would hang.
"""

from __future__ import annotations

import gc
import logging
import os
import shutil
import signal
import sys
import tempfile
from collections.abc import Iterator

import pytest
from support.plugins import hypothesis_profiles, module_selection, required_tests, side_by_side

collect_ignore = ["external"]  # Its tests have targets of their own, such as `make test-external`.

pytest.register_assert_rewrite("support.simulated", "support.storage_contract")
hypothesis_profiles.load()
signal.signal(signal.SIGINT, signal.default_int_handler)
os.environ["FTRAY_INCLUDE_DASHBOARD"] = "0"  # Tests of the dashboard ask for one.
# No test may write to the user's state folder, or find a real cluster there.
os.environ["XDG_STATE_HOME"] = tempfile.mkdtemp(prefix="ftray-state-")

DEFAULT_GC_THRESHOLDS = gc.get_threshold()
GC_THRESHOLD = 50_000
"""Models and simulations allocate many small objects, and would spend a tenth of their time in the collector."""


def pytest_configure(config: pytest.Config) -> None:
    side_by_side.register(config)
    config.pluginmanager.register(required_tests)
    config.pluginmanager.register(module_selection)


def pytest_unconfigure() -> None:
    shutil.rmtree(os.environ["XDG_STATE_HOME"])


def pytest_collectstart(collector: pytest.Collector) -> None:
    """A third of the time of collecting would go into looking for garbage among what stays. Not `gc.disable`: Dask
    would take that state at its import, and restore it after each slicing of an array."""
    gc.set_threshold(0)


def pytest_collection_finish(session: pytest.Session) -> None:
    """Thousands of tests and their modules live as long as the run: a full pass of the collector need not look at them.
    Without this, simulations take several times as long in a run of all tests as alone."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(GC_THRESHOLD)


@pytest.fixture(scope="module", autouse=True)
def _tune_garbage_collector(request: pytest.FixtureRequest) -> Iterator[None]:
    """Freezes what earlier modules have imported and cached, since many tests collect garbage several times. In an
    integration test this process is a driver, which collects as often as a user's does."""
    gc.collect()
    gc.freeze()
    if request.node.nodeid.startswith(("tests/integration/", "tests/external/")):
        gc.set_threshold(*DEFAULT_GC_THRESHOLDS)
    yield
    gc.set_threshold(GC_THRESHOLD)


@pytest.fixture(scope="module", autouse=True)
def _restore_environment() -> Iterator[None]:
    """Libraries set variables in the test's process, as Dask's cluster sets the hash seed. Later modules' nodes would
    inherit them."""
    before = dict(os.environ)
    yield
    before.pop("PYTEST_CURRENT_TEST", None)
    for name in os.environ.keys() - before.keys() - {"PYTEST_CURRENT_TEST"}:
        del os.environ[name]
    os.environ.update(before)


@pytest.fixture(scope="module", autouse=True)
def _stay_unwatched() -> Iterator[None]:
    """A seccomp filter would stay with this process, and with all that later tests start."""
    events = "ftray.features.checkpoints.footprints.file_events"
    before = getattr(sys.modules.get(events), "_watch", None)
    yield
    assert getattr(sys.modules.get(events), "_watch", None) is before, "in local mode, use support.listeners.UNWATCHED"


@pytest.fixture(autouse=True)
def _restore_log_levels() -> Iterator[None]:
    """Commands that run in the test's process raise these levels, which would hide warnings from later tests."""
    levels = {logger: logger.level for logger in map(logging.getLogger, ("ftray", "ftray.worker"))}
    yield
    for logger, level in levels.items():
        if logger.level != level:
            logger.setLevel(level)
