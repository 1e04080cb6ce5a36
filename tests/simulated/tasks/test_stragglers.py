"""Speculative attempts of tasks that take much longer than usual."""

from __future__ import annotations

import time

import pytest
from support.simulation import simulated

import ftray

pytestmark = pytest.mark.heavy


@pytest.mark.parametrize("max_calls", [0, 1])
@simulated(nodes=2)
def test_a_straggler_gets_a_second_attempt(cluster, tmp_path, max_calls):
    @ftray.remote(speculative=True, max_calls=max_calls)
    def work(straggles):
        if straggles and not (tmp_path / "started").exists():
            (tmp_path / "started").touch()
            time.sleep(1_000)

    ftray.get(work.remote(False))
    ftray.get(work.remote(True), timeout=10)
