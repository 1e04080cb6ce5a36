"""Signal handlers that tasks and actors install: their exceptions reach the user's code, never the runtime."""

from __future__ import annotations

import signal
import threading

import pytest

import ftray
from ftray.features.current_core import get_core

pytestmark = pytest.mark.usefixtures("session")


class AlarmError(Exception):
    pass


def raise_alarm(number, frame):
    raise AlarmError


def alarm_inside_the_reactor():
    """Delivers the signal while this thread runs a reactor callback, as it does for each result during `get`."""
    core = get_core()
    pending = ftray.remote(num_cpus=0)(lambda: threading.Event().wait()).remote()

    def callback():
        if threading.current_thread() is threading.main_thread():
            signal.raise_signal(signal.SIGALRM)
        else:
            core.runtime.reactor.call_later(1, callback)

    previous = signal.signal(signal.SIGALRM, raise_alarm)
    try:
        with pytest.raises(AlarmError):
            with core.runtime.lock:
                core.runtime.reactor.call_later(1, callback)
            ftray.get(pending, timeout=10)
        with pytest.raises(AlarmError):  # in the user's own code the handler runs at once
            signal.raise_signal(signal.SIGALRM)
    finally:
        assert signal.signal(signal.SIGALRM, previous) is raise_alarm
        ftray.cancel(pending, force=True)
    return core.runtime.reactor.handler_errors


def test_exception_reaches_a_task():
    assert ftray.get(ftray.remote(alarm_inside_the_reactor).remote()) == []


def test_exception_reaches_a_constructor_and_a_method():
    @ftray.remote
    class Impatient:
        def __init__(self):
            alarm_inside_the_reactor()

        def wait(self):
            return alarm_inside_the_reactor()

    assert ftray.get(Impatient.remote().wait.remote()) == []
