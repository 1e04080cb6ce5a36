"""Terminating all machines of a provider."""

from __future__ import annotations

import threading
from types import SimpleNamespace

from ftray.autoscaler.provider import Machine, MachineState
from ftray.autoscaler.teardown import terminate_all


def test_machines_end_in_an_exiting_interpreter_which_starts_no_threads(monkeypatch):
    def refuse(thread):
        raise RuntimeError("can't create new thread at interpreter shutdown")

    left = {Machine(launch_id=name, name=name, state=MachineState.RUNNING) for name in "abc"}
    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", refuse)
        assert terminate_all(SimpleNamespace(machines=lambda: list(left), terminate=left.discard)) == 3
    assert not left
