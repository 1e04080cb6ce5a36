"""What a task or actor makes when it runs again is new: who knew the failed run's is not shown its values."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable
from typing import Any

import pytest

import ftray

SESSION = {"num_cpus": 4}
pytestmark = [pytest.mark.heavy, pytest.mark.usefixtures("session")]

LARGE = 200_000
"""Bytes that do not travel in a message, but lie in the store."""


@ftray.remote
class Reader:
    """Holds on to every reference that it has been shown."""

    def __init__(self) -> None:
        self.refs: list[Any] = []

    def read(self, refs: list[Any]) -> Any:
        self.refs += refs
        return ftray.get(refs[0])


@ftray.remote
class Helper:
    def __init__(self, run: int) -> None:
        self.run = run

    def of_run(self) -> int:
        return self.run


@ftray.remote
def echo(run: int, size: int) -> tuple[int, bytes]:
    return run, bytes(size)


def make_put(run: int, size: int) -> Any:
    return ftray.put((run, bytes(size)))


def make_child(run: int, size: int) -> Any:
    return echo.remote(run, size)


def make_call(run: int, size: int) -> Any:
    return Helper.remote(run).of_run.remote()


def fail() -> None:
    raise OSError("this run fails")


def die() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


@pytest.mark.parametrize("end", [fail, die])
@pytest.mark.parametrize("size", [1, LARGE])
@pytest.mark.parametrize("make", [make_put, make_child, make_call])
def test_a_repeated_task_makes_new_objects(make: Callable[[int, int], Any], size: int, end: Callable[[], None]) -> None:
    @ftray.remote(max_retries=1, retry_exceptions=True)
    def step(reader: Any) -> Any:
        run = ftray.get_runtime_context().get_attempt_number()
        read = ftray.get(reader.read.remote([make(run, size)]))
        if run == 0:
            end()
        return read

    read = ftray.get(step.remote(Reader.remote()), timeout=20)
    assert (read if make is make_call else read[0]) == 1


@pytest.mark.parametrize("end", [fail, die])
def test_a_repeated_call_of_an_actor_makes_new_objects(end: Callable[[], None]) -> None:
    @ftray.remote(max_restarts=1, max_task_retries=1)
    class Worker:
        @ftray.method(retry_exceptions=True)
        def step(self, reader: Any) -> Any:
            run = ftray.get_runtime_context().get_attempt_number()
            read = ftray.get(reader.read.remote([ftray.put(run)]))
            if run == 0:
                end()
            return read

    assert ftray.get(Worker.remote().step.remote(Reader.remote()), timeout=20) == 1


def test_a_restarted_actor_makes_new_objects_and_actors() -> None:
    @ftray.remote(max_restarts=1, max_task_retries=1)
    class Boss:
        def __init__(self, reader: Any) -> None:
            self.life = int(ftray.get_runtime_context().was_current_actor_reconstructed)
            self.read = ftray.get(reader.read.remote([ftray.put(self.life)]))
            self.helper = Helper.remote(self.life)

        def pid(self) -> int:
            return os.getpid()

        def look(self) -> tuple[int, int]:
            return self.read, ftray.get(self.helper.of_run.remote())

    boss = Boss.remote(Reader.remote())
    assert ftray.get(boss.look.remote(), timeout=20) == (0, 0)
    os.kill(ftray.get(boss.pid.remote()), signal.SIGKILL)
    assert ftray.get(boss.look.remote(), timeout=20) == (1, 1)
