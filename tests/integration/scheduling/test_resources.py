"""What is said to be free is free: at once when a result is there, an actor has ended or a worker has died."""

from __future__ import annotations

import os
import time
from typing import Any

import pytest

import ftray
from ftray.api.context import ask_raylet

SESSION = {"num_cpus": 2, "resources": {"disk": 1}}
pytestmark = pytest.mark.usefixtures("session")


@ftray.remote
def job() -> int:
    return 1


@ftray.remote
def parent() -> tuple[Any, Any, Any]:
    ftray.get([job.remote() for _ in range(4)])
    free = ftray.available_resources()["CPU"]
    return free, ftray.get_runtime_context().get_assigned_resources(), ftray.cluster_resources()["CPU"]


@ftray.remote(num_cpus=1, resources={"disk": 1})
class Worker:
    def ping(self) -> dict[str, float]:
        return ftray.get_runtime_context().get_assigned_resources()


def die() -> None:
    os._exit(1)


def check_fails(ref: Any) -> None:
    with pytest.raises(ftray.exceptions.FtrayError):
        ftray.get(ref)


def test_what_has_ended_holds_nothing() -> None:
    free = {"CPU": 2.0, "disk": 1.0}

    def look() -> dict[str, float]:
        found = ftray.available_resources()
        return {name: found[name] for name in free}

    for _ in range(3):
        ftray.get([job.remote() for _ in range(8)])
        assert look() == free, "after tasks"
        ftray.get(job.remote())
        assert ask_raylet("status")["resources"]["available"]["CPU"] == 2, "as `ftray status` shows it"
        assert ftray.get(parent.remote()) == (1, {"CPU": 1}, 2)

        worker = Worker.remote()
        assert ftray.get(worker.ping.remote()) == {"CPU": 1, "disk": 1}
        assert look() == {"CPU": 1, "disk": 0}, "while an actor lives"
        ftray.kill(worker)
        assert look() == free, "after a kill"
        worker = Worker.remote()
        ftray.get(worker.ping.remote())
        del worker
        assert look() == free, "after the last handle"

        check_fails(ftray.remote(max_retries=0)(die).remote())
        assert look() == free, "after a crash"
        running = ftray.remote(time.sleep).remote(1000)
        while look()["CPU"] == 2:  # it has not begun
            pass
        ftray.cancel(running, force=True)
        check_fails(running)
        assert look() == free, "after a forced cancel"
