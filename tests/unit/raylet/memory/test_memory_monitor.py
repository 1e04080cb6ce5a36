"""The memory monitor keeps polling after a failed poll, and acts in time where the kernel would kill the node."""

from __future__ import annotations

import errno
import logging
import signal
from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock, Mock

import pytest

from ftray.base import system
from ftray.base.config import Config
from ftray.base.wire.reactor import Reactor
from ftray.raylet.memory.logic.victims import GIB, Candidate
from ftray.raylet.memory.node.monitor import MemoryMonitor
from ftray.raylet.scheduling.leases import LeaseScheduler


@pytest.fixture
def reactor() -> Any:
    reactor = Reactor(Config(), b"t" * 32, b"c" * 16)
    yield reactor
    reactor.close()


@pytest.fixture
def monitor(reactor: Reactor) -> MemoryMonitor:
    empty: Any = SimpleNamespace(by_id={}, pool=SimpleNamespace(workers={}), scheduler=LeaseScheduler({}))
    empty.preloading = SimpleNamespace(pids={}, free_memory=lambda: False)
    return MemoryMonitor(reactor, empty, empty, empty, empty, empty)


@pytest.fixture
def run(monitor: MemoryMonitor, reactor: Reactor, monkeypatch: pytest.MonkeyPatch) -> Any:
    now_s = 0.0
    monkeypatch.setattr(system, "monotonic", lambda: now_s)
    monitor.start()

    def run(periods: int) -> None:
        nonlocal now_s
        for _ in range(periods):
            now_s += 1.01 * Config().memory_monitor_period_ms / 1000
            reactor.run_timers()

    return run


def test_a_read_error_is_logged_once_and_the_next_poll_works(
    monitor: MemoryMonitor, run: Any, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def no_descriptors(*args: Any) -> Any:
        raise OSError(errno.EMFILE, "Too many open files")

    with monkeypatch.context() as patch, caplog.at_level(logging.ERROR):
        patch.setattr(system, "open", no_descriptors, raising=False)
        run(periods=2)
    assert monitor.last is None
    assert caplog.messages == ["cannot read the memory usage, and will retry: [Errno 24] Too many open files"]
    run(periods=1)
    assert monitor.last is not None and monitor.last.used_bytes > 0


def test_polling_continues_after_a_bug(monitor: MemoryMonitor, reactor: Reactor, run: Any) -> None:
    monitor._gauge = None  # type: ignore[assignment]
    run(periods=3)
    assert len(reactor.handler_errors) == 3


@pytest.mark.parametrize("whole", [True, False])
def test_a_growing_worker_is_stopped_before_the_kernel_would_kill_its_whole_pod(
    whole: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It takes 2 GiB a second of a pod with 2 GiB, and its owner is slow to answer."""
    limit = 2 * GIB
    now_ms = 0.0
    timers = []
    signals = []
    files = {
        "/proc/self/cgroup": "0::/\n", "/proc/self/mountinfo": "31 22 0:27 / /cg rw - cgroup2 cgroup2 rw\n",
        "/cg/memory.max": str(limit), "/cg/memory.oom.group": str(int(whole)),
    }  # fmt: skip

    def used() -> int:
        return int(GIB // 4 + 2 * GIB * now_ms / 1000)

    monkeypatch.setattr(
        system, "read_kernel_file", lambda path: (files | {"/cg/memory.current": str(used())}).get(path)
    )
    monkeypatch.setattr(system, "machine_memory", lambda: (0, 100 * GIB))
    monkeypatch.setattr(system, "kill", lambda pid, signum: signals.append((pid, signum, used() < limit)))
    monkeypatch.setattr(MemoryMonitor, "_candidates", lambda self: [Candidate(b"w", 7, "f", 0.0, True, False, GIB)])
    reactor = Mock(config=Config())
    rest = MagicMock()
    reactor.call_later = lambda delay_ms, action: timers.append((now_ms + delay_ms, action))
    rest.scheduler.needs_memory_readings = False
    rest.preloading.free_memory = lambda: False
    monitor = MemoryMonitor(reactor, rest, rest, rest, rest, rest)
    monitor.heap = Mock(hungry_bytes=lambda lease: 0)
    monitor.poll()
    while timers and not monitor.kills:
        now_ms, action = timers.pop(0)
        action()
    assert signals == ([(7, signal.SIGSTOP, True)] if whole else [])
