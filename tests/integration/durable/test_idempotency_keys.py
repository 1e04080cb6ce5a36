"""Idempotency keys with real processes, and in local mode."""

from __future__ import annotations

import pytest
from support.keyed_calls import CHECKS

import ftray


@pytest.fixture(scope="module", params=[False, True], ids=["processes", "local"])
def any_session(request):
    with ftray.init(num_cpus=2, local_mode=request.param):
        yield


@pytest.mark.parametrize("check", CHECKS)
def test_rules(any_session, check):
    check()
