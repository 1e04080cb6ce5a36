"""The two kinds of workers of pools, executors and joblib."""

from __future__ import annotations

import pytest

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
    return request.param
