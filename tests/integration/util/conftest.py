"""The two kinds of workers of pools, executors and joblib."""

from __future__ import annotations

import pytest
from support import clients
from support.processes import entries_left, wait_for_none

import ftray


@pytest.fixture
def cluster_workers(session):
    """A program that holds a reference gets cluster workers."""
    held = ftray.put(None)
    yield
    del held


@pytest.fixture(params=["processes", "cluster"])
def workers(request, session):
    """Runs a test with each kind, and gives its name."""
    if request.param == "cluster":
        request.getfixturevalue("cluster_workers")
    elif not clients.REPLACES_SESSIONS:
        wait_for_none(entries_left, what="references of earlier tests, which would select cluster workers")
    return request.param
