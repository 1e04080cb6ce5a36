"""The memory monitor: ends what may be repeated, which is repeated, and says why."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from support.processes import is_running, wait_until

import ftray
from ftray.base import system
from ftray.chaos.workloads.clients import UnknownOutcomeError
from ftray.chaos.workloads.durable import call_through_relay
from ftray.exceptions import ActorDiedError, ActorUnavailableError, OutOfMemoryError
from ftray.raylet.memory.usage import ProcessTrees, process_bytes

pytestmark = pytest.mark.heavy

LIMIT_MB = 400
SESSION = {
    "num_cpus": 2,
    "_system_config": {
        "memory_limit_bytes": LIMIT_MB << 20,
        "memory_monitor_period_ms": 20,
        "task_oom_retries": 2,
        "task_oom_pause_ms": 1,
    },
}


def counted(folder: str) -> int:
    return len(os.listdir(folder))


@ftray.remote
def hog(folder: str, megabytes: int, attempts: int) -> int:
    """Takes so much memory in its first attempts, and stays until it is ended."""
    attempt = counted(folder) + 1
    Path(folder, str(attempt)).touch()
    if attempt > attempts:
        return attempt
    page = os.sysconf("SC_PAGE_SIZE")
    held = bytearray(megabytes << 20)
    held[::page] = b"\1" * len(held[::page])
    signal.pause()
    return -1


def test_pages_that_forked_subprocesses_share_count_once() -> None:
    code = "import os; block = b'x' * (60 << 20); os.fork(); os.fork(); os.write(1, b'1'); os.read(0, 1)"
    with subprocess.Popen([sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        assert child.stdout is not None and child.stdout.read(4) == b"1111"
        trees = ProcessTrees()
        trees.refresh({child.pid})
        assert 60 << 20 < trees.size_of(child.pid) < 100 << 20


@pytest.fixture
def forked():
    """A process of 60 MiB and its forked child: the trees that know them, and their pids."""
    code = "import os; block = b'x' * (60 << 20); os.fork() or os.write(1, b'%d\\n' % os.getpid()); os.read(0, 1)"
    with subprocess.Popen([sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as parent:
        child = int(parent.stdout.readline())
        trees = ProcessTrees()
        trees.refresh({parent.pid})
        assert trees.subprocesses(parent.pid) == (child,)
        yield trees, parent.pid, child


def test_a_subprocess_that_ends_between_two_readings_does_not_count_the_shared_pages_again(forked, monkeypatch) -> None:
    trees, parent, child = forked
    read = system.read_kernel_file

    def read_after_the_childs_end(path):
        if path.endswith("smaps_rollup"):
            os.kill(child, signal.SIGKILL)
            wait_until(lambda: not is_running(child), 10, "the child ends")
        return read(path)

    monkeypatch.setattr(system, "read_kernel_file", read_after_the_childs_end)
    assert 60 << 20 < trees.share_of(parent) < 100 << 20


def test_a_subprocess_that_turns_out_to_be_a_worker_counts_once(forked) -> None:
    trees, parent, child = forked
    trees.refresh({parent, child})
    assert 60 << 20 < trees.share_of(parent) + trees.share_of(child) < 85 << 20


@pytest.mark.usefixtures("session")
class TestMonitor:
    def test_a_task_that_was_ended_runs_again(self, tmp_path: Path) -> None:
        assert ftray.get(hog.options(max_retries=1).remote(str(tmp_path), LIMIT_MB + 40, 2), timeout=30) == 3
        assert counted(str(tmp_path)) == 3

    def test_its_own_counter_ends_and_the_error_explains(self, tmp_path: Path) -> None:
        with pytest.raises(OutOfMemoryError, match="memory monitor") as caught:
            ftray.get(hog.remote(str(tmp_path), LIMIT_MB + 40, 99), timeout=30)
        assert counted(str(tmp_path)) == 3  # once, and two retries
        text = str(caught.value)
        assert "hog was killed 3 times" in text and "400 MiB" in text and "threshold of 95 %" in text

    def test_what_may_not_be_repeated_is_not(self, tmp_path: Path) -> None:
        with pytest.raises(OutOfMemoryError):
            ftray.get(hog.options(max_retries=0).remote(str(tmp_path), LIMIT_MB + 40, 99), timeout=30)
        assert counted(str(tmp_path)) == 1

    def test_a_subprocess_counts_and_is_killed_though_it_has_its_own_session(self, tmp_path: Path) -> None:
        @ftray.remote(max_retries=0)
        def convert(path: Path) -> None:
            code = f"import sys; sys.stdin.read(1); block = b'x' * ({LIMIT_MB + 40} << 20); import time; time.sleep(50)"
            with subprocess.Popen([sys.executable, "-c", code], stdin=subprocess.PIPE, start_new_session=True) as child:
                path.write_text(str(child.pid))
                child.communicate(b"1")

        with pytest.raises(OutOfMemoryError):
            ftray.get(convert.remote(tmp_path / "pid"), timeout=30)
        pid = int((tmp_path / "pid").read_text())
        wait_until(lambda: not process_bytes(pid), 10, "the subprocess ends")

    def test_the_chaos_workload_takes_a_killed_relay_as_an_unknown_outcome(self, tmp_path: Path) -> None:
        with pytest.raises(UnknownOutcomeError) as caught:
            call_through_relay(lambda *_: hog.__wrapped__(str(tmp_path), LIMIT_MB + 40, 99), "call", "read", ())
        assert isinstance(caught.value.__cause__, OutOfMemoryError)

    def test_an_actor_that_comes_back_tells_the_reason(self, tmp_path: Path) -> None:
        class Hog:
            def take(self, folder: str) -> int:
                return hog.__wrapped__(folder, LIMIT_MB + 40, 99)

        actor = ftray.remote(Hog).options(max_restarts=1).remote()
        with pytest.raises(ActorUnavailableError, match="killed by the memory monitor"):
            ftray.get(actor.take.remote(str(tmp_path)), timeout=30)

    def test_an_actor_dies_with_the_reason(self, tmp_path: Path) -> None:
        class Hog:
            def take(self, folder: str) -> int:
                return hog.__wrapped__(folder, LIMIT_MB + 40, 99)

        actor = ftray.remote(Hog).remote()
        with pytest.raises(ActorDiedError, match="killed by the memory monitor"):
            ftray.get(actor.take.remote(str(tmp_path)), timeout=30)
