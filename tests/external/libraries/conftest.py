"""Tests of libraries that import ray. `make test-libraries` installs the libraries, and these tests run programs that
use them under `ftray run`."""

from __future__ import annotations

import os

import pytest

from benchmarks.isolation import TELEMETRY_OFF

TIMEOUT_S = 600

os.environ.update(TELEMETRY_OFF)


def pytest_itemcollected(item: pytest.Item) -> None:
    """Importing a large library in each worker takes longer than the usual limit."""
    if item.get_closest_marker("timeout") is None:
        item.add_marker(pytest.mark.timeout(TIMEOUT_S))
