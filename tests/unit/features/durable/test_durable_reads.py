"""Which methods of a durable actor are read-only, what counts as a write, and when commits are reported as slow."""

from __future__ import annotations

import pytest

import ftray
from ftray.features.durable.actor.costs import STREAK, CommitCosts
from ftray.features.durable.actor.reads import digests_of_state, read_only_methods


class Base:
    @ftray.method(read_only=True)
    def size(self): ...

    @ftray.method(read_only=True)
    def peek(self): ...

    @ftray.method(read_only=True)
    @staticmethod
    def version(): ...


class Derived(Base):
    def peek(self): ...


def test_a_method_that_overrides_a_read_only_one_is_not_read_only():
    assert read_only_methods(Derived) == {"__ftray_ready__", "size", "version"}


def test_read_only_takes_a_bool():
    with pytest.raises(TypeError, match="read_only .* must be a bool"):
        ftray.method(read_only="yes")


def test_only_what_is_saved_counts_as_the_state():
    class Cached:
        def __init__(self):
            self.rows = [1]
            self.cache = {}

        def __getstate__(self):
            return {"rows": self.rows}

    instance = Cached()
    before = digests_of_state(instance)
    instance.cache[1] = 2
    assert digests_of_state(instance) == before
    instance.rows.append(2)
    assert digests_of_state(instance).keys() == before.keys() == {"self.rows"}
    assert digests_of_state(instance) != before


def test_a_slow_commit_of_a_large_state_warns_once_with_the_remedy():
    costs = CommitCosts("Index", 0)
    assert costs.warning("get", 0.001, 50_000_000) is None
    warning = costs.warning("get", 1.24, 50_000_000)
    assert "Index (50.0 MB) after a call of get took 1,240 ms" in warning and "read_only=True" in warning
    assert costs.warning("get", 1.24, 50_000_000) is None


def test_a_small_state_must_be_slow_repeatedly_and_a_snapshot_is_shared_by_its_calls():
    costs = CommitCosts("Counter", 0)
    assert [costs.warning("add", 0.2, 100) is None for _ in range(STREAK)] == [True] * (STREAK - 1) + [False]
    assert CommitCosts("Index", 100).warning("add", 1.0, 50_000_000) is None
