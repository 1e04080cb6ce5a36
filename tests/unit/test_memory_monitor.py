"""The memory monitor goes on looking, whatever becomes of one look."""

from __future__ import annotations

import errno
import logging
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

from ftray.config import Config
from ftray.raylet.leasing.memory_monitor import MemoryMonitor
from ftray.session import machine


class Clock:
    """Timers that fire when told to."""

    def __init__(self) -> None:
        self.due: list[Callable[[], None]] = []

    def call_later(self, delay_ms: float, fn: Callable[[], None]) -> None:
        assert delay_ms > 0
        self.due.append(fn)

    def tick(self) -> None:
        (fn,) = self.due
        self.due.clear()
        fn()


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
def monitor(clock: Clock) -> MemoryMonitor:
    raylet: Any = SimpleNamespace(
        config=Config(), reactor=clock, stopping=False, processes=SimpleNamespace(by_id={}),
        leases=SimpleNamespace(pool=SimpleNamespace(workers={})),
    )  # fmt: skip
    return MemoryMonitor(raylet)


def test_it_looks_again_when_it_could_not_look(
    monitor: MemoryMonitor, clock: Clock, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def no_descriptors(*args: Any) -> Any:
        raise OSError(errno.EMFILE, "Too many open files")

    with monkeypatch.context() as patch, caplog.at_level(logging.ERROR):
        patch.setattr(machine, "open", no_descriptors, raising=False)
        clock.tick()
        clock.tick()
    assert monitor.last is None
    assert [record.getMessage() for record in caplog.records] == [
        "cannot see how much memory is in use, and tries again: [Errno 24] Too many open files"
    ]
    clock.tick()
    assert monitor.last is not None and monitor.last.used_bytes > 0
    assert len(clock.due) == 1


def test_it_looks_again_after_a_mistake_of_ours(monitor: MemoryMonitor, clock: Clock) -> None:
    """The reactor logs what a timer raises."""
    monitor._gauge = None  # type: ignore[assignment]
    with pytest.raises(AttributeError):
        clock.tick()
    assert len(clock.due) == 1


def test_it_ends_with_the_node(monitor: MemoryMonitor, clock: Clock) -> None:
    monitor._raylet.stopping = True
    clock.tick()
    assert not clock.due
