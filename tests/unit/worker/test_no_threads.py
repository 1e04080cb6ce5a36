"""Workers and drivers where no thread can be started for a while."""

from __future__ import annotations

import io
import signal
import sys
import threading
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

from ftray.base import system
from ftray.base.wire.messages import LogLines
from ftray.driver.output import OutputPrinter
from ftray.owner.shell.runtime.callbacks import Callbacks
from ftray.owner.shell.runtime.threads import until_started
from ftray.worker.execution.shutdown import Shutdown


@pytest.fixture
def no_threads(monkeypatch: pytest.MonkeyPatch) -> pytest.MonkeyPatch:
    """Until it is undone."""

    def no_thread(*args: Any) -> Any:
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(threading.Thread, "start", no_thread)
    monkeypatch.setattr(system, "start_new_thread", no_thread)
    return monkeypatch


class Core:
    """What is used of one: a lock, and timers that fire when told to."""

    def __init__(self) -> None:
        self.lock = threading.RLock()
        self.is_driver = False
        self.closed = False
        self.reactor = self.runtime = self
        self.due: list[Callable[[], None]] = []
        self.asked: list[Callable[[], object]] = []

    def call_later(self, delay_ms: float, fn: Callable[[], None]) -> None:
        self.due.append(fn)

    def run_in_loop(self, errand: Callable[[], object]) -> bool:
        self.asked.append(errand)
        return True

    def inside(self) -> bool:
        return True


def test_a_thread_for_calls_is_started_as_soon_as_there_can_be_one(no_threads: pytest.MonkeyPatch) -> None:
    core: Any = Core()
    begun = threading.Event()
    until_started(core.runtime, lambda: threading.Thread(target=begun.set).start())
    core.due.pop()()
    no_threads.undo()
    core.due.pop()()
    assert begun.wait(20) and not core.due


def test_the_output_of_workers_is_printed_at_the_end(
    no_threads: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    printer = OutputPrinter()
    for number in range(2):
        printer(LogLines(((1, "f", 7, f"line {number}"),), 0))
    assert capsys.readouterr().out == ""
    printer.close()
    assert [line.split(") ")[1] for line in capsys.readouterr().out.splitlines()] == ["line 0", "line 1"]


def test_the_output_of_workers_is_printed_with_what_comes_next(
    no_threads: pytest.MonkeyPatch, monkeypatch: pytest.MonkeyPatch
) -> None:
    printer = OutputPrinter()
    printer(LogLines(((1, "f", 7, "first"),), 0))
    no_threads.undo()
    shown = io.StringIO()
    monkeypatch.setattr(sys, "stdout", shown)
    printer(LogLines(((1, "f", 7, "second"),), 0))
    printer.close()
    assert [line.split(") ")[1] for line in shown.getvalue().splitlines()] == ["first", "second"]


def test_callbacks_that_are_queued_when_the_session_ends_are_called(no_threads: pytest.MonkeyPatch) -> None:
    core: Any = Core()
    callbacks = Callbacks(core.runtime)
    called: list[int] = []
    with core.runtime.lock:
        callbacks.submit(lambda: called.append(1))
        callbacks.submit(lambda: called.append(2))
        core.due.pop()()
    assert called == []
    callbacks.close()
    assert called == [1, 2]


def test_a_worker_exits_without_new_threads(no_threads: pytest.MonkeyPatch) -> None:
    """Inside the runtime the signal is deferred, and the loop resends it."""
    core = Core()
    came: list[int] = []
    collaborators: list[Any] = [core, SimpleNamespace(main_thread=threading.get_ident()), *[None] * 11]
    shutdown = Shutdown(*collaborators)
    before = signal.signal(signal.SIGUSR1, lambda signum, frame: came.append(signum))
    try:
        shutdown._on_signal(signal.SIGUSR1, None)
        shutdown._start_deadline()
        (again,) = core.asked
        again()
    finally:
        signal.signal(signal.SIGUSR1, before)
    assert came == [signal.SIGUSR1]
