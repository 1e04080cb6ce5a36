"""Signals that end a worker while its main thread waits."""

from __future__ import annotations

import sys
import threading
from unittest.mock import Mock

import pytest

from ftray.owner.shell.runtime.waiting import wait_events
from ftray.worker.execution.shutdown import EXIT_SIGNAL, Shutdown


def test_a_second_signal_during_the_exit_leaves_the_reactor_to_its_new_reader():
    reactor = Mock(reader=threading.Lock())
    reads = []
    reactor.busy_poller.spin.return_value = []
    shutdown = Mock(_started=False, _deferrals=1_000_000, _runtime=Mock(reactor=reactor, inside=lambda: False))

    def signal(*_):
        Shutdown._on_signal(shutdown, EXIT_SIGNAL, sys._getframe())

    def exit_and_be_interrupted():
        reads.append(reactor.reader.acquire(blocking=False))
        if len(reads) == 1:
            signal()
        raise SystemExit

    shutdown.exit = exit_and_be_interrupted
    reactor.poll_events = signal
    reactor.reader.acquire()
    with pytest.raises(SystemExit):
        wait_events(reactor, -1)
    assert reads == [True, False]
