"""Processes that say nothing for longer than a handshake may take, read nothing while much is sent to them, or run
out of descriptors: nobody takes them for dead, and nothing is lost. The settings make a third of a second long, and two
megabytes much."""

from __future__ import annotations

import ctypes
import os
import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from support.processes import freeze, run_driver, wait_for_file

import ftray

pytestmark = pytest.mark.usefixtures("session")

SILENCE_MS = 100
MUCH = 2_000_000
SESSION = {
    "num_cpus": 4,
    "_system_config": {
        "handshake_timeout_ms": SILENCE_MS, "idle_worker_kill_ms": 600_000, "output_backlog_bytes_max": MUCH,
        "frame_bytes_max": MUCH,
    },
}  # fmt: skip
TIMEOUT_S = 20.0


@ftray.remote(num_cpus=0, max_restarts=0)
class Keeper:
    """Owns things, and lends them."""

    def __init__(self) -> None:
        self.kept: list[Any] = []

    def pid(self) -> int:
        return os.getpid()

    def keep(self, box: list[Any]) -> None:
        self.kept = box

    def look(self) -> Any:
        return ftray.get(self.kept[0], timeout=TIMEOUT_S)

    def echo(self, *parts: bytes) -> tuple[bytes, ...]:
        return parts

    def call(self, other: Any, directory: str) -> int:
        """Has another one answer more than may wait, and reads it when that is known in the directory."""
        refs = [other.echo.remote(bytes(90_000)) for _ in range(MUCH // 30_000)]
        Path(directory, "called").touch()
        return sum(len(part) for (part,) in ftray.get(refs, timeout=TIMEOUT_S))


@contextmanager
def stopped(pid: int) -> Iterator[None]:
    """The process stands still, and goes on after several times the longest handshake."""
    freeze(pid)
    try:
        yield
        time.sleep(3 * SILENCE_MS / 1000.0)  # the silence itself: there is nothing to wait for
    finally:
        os.kill(pid, signal.SIGCONT)


def test_a_driver_in_one_long_call_keeps_its_objects() -> None:
    keeper = Keeper.remote()
    ftray.get(keeper.keep.remote([ftray.put("kept")]), timeout=TIMEOUT_S)
    asked = keeper.look.remote()
    ctypes.PyDLL(None).usleep(3 * SILENCE_MS * 1000)  # holds the interpreter's lock, as a long sort would
    assert ftray.get(asked, timeout=TIMEOUT_S) == "kept"


def test_who_reads_nothing_gets_everything_in_the_end(tmp_path: Path) -> None:
    callee = Keeper.remote()
    caller = Keeper.remote()
    pids = ftray.get([callee.pid.remote(), caller.pid.remote()], timeout=TIMEOUT_S)
    part = ftray.put(bytes(90_000))
    with stopped(pids[0]):
        sent = [callee.echo.options(num_returns=10).remote(*[part] * 10) for _ in range(MUCH // 300_000)]
    assert {len(each) for refs in sent for each in ftray.get(refs, timeout=TIMEOUT_S)} == {90_000}
    called = caller.call.remote(callee, str(tmp_path))
    wait_for_file(tmp_path / "called")
    with stopped(pids[1]):
        pass
    assert ftray.get(called, timeout=TIMEOUT_S) == MUCH // 30_000 * 90_000
    assert ftray.get([callee.pid.remote(), caller.pid.remote()], timeout=TIMEOUT_S) == pids


def test_what_no_message_may_carry_is_refused_or_goes_another_way() -> None:
    keeper = Keeper.remote()
    part = bytes(90_000)
    pid = ftray.get(keeper.pid.remote(), timeout=TIMEOUT_S)
    ref = ftray.put(part)
    echo = ftray.remote(max_retries=0)(lambda *parts: parts)
    for call in (keeper.echo, echo):
        with pytest.raises(ValueError, match="frame_bytes_max is 2,000,000"):
            call.remote(*[part] * 30)
        with pytest.raises(ValueError, match="pass a list of their references"):
            ftray.get(call.remote(*[ref] * 30), timeout=TIMEOUT_S)
        returned = call.options(num_returns=30).remote(*[ref] * 15, *range(15))
        assert ftray.get(returned, timeout=TIMEOUT_S) == [part] * 15 + list(range(15))
    many = ftray.remote(lambda: [bytes(90_000)] * 30).options(num_returns=30).remote()
    assert set(ftray.get(many, timeout=TIMEOUT_S)) == {part}
    assert ftray.get(keeper.pid.remote(), timeout=TIMEOUT_S) == pid


def test_a_moment_without_descriptors_costs_nothing() -> None:
    run_driver(
        """
        import resource
        ftray.init(num_cpus=2)

        @ftray.remote(num_cpus=0)
        class Keeper:
            def warm(self): pass
            def make(self): return [ftray.put("made")]
            def look(self, box): return ftray.get(box[0], timeout=20)

        def use_up():
            files = []
            try:
                while True: files.append(os.open(os.devnull, os.O_RDONLY))
            except OSError: return files

        keepers = [Keeper.remote() for _ in range(3)]
        ftray.get([keeper.warm.remote() for keeper in keepers], timeout=20)
        resource.setrlimit(resource.RLIMIT_NOFILE, (256, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
        files = use_up()
        made = [keeper.make.remote() for keeper in keepers]
        mine = ftray.put("mine")
        looked = [keeper.look.remote([mine]) for keeper in keepers]   # they connect to a process that can't accept
        boxes = ftray.get(made, timeout=20)
        ready, _ = ftray.wait([box[0] for box in boxes], timeout=0.3)  # it can't connect to them
        assert not ready
        for fd in files: os.close(fd)
        assert ftray.get([box[0] for box in boxes], timeout=20) == ["made"] * 3
        assert ftray.get(looked, timeout=20) == ["mine"] * 3
        """
    ).close()
