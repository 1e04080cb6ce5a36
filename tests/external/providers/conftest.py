"""Tests with real Kubernetes and Slurm servers. `make test-providers` installs the servers, and these tests start
them."""

from __future__ import annotations

import pytest

TIMEOUT_S = 600


def pytest_itemcollected(item: pytest.Item) -> None:
    """Starting the servers and a cluster takes longer than the usual limit."""
    if item.get_closest_marker("timeout") is None:
        item.add_marker(pytest.mark.timeout(TIMEOUT_S))
