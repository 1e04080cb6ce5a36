"""The fork server: forks, kills, reaps, leaves nothing. Real processes, forked from an executed one."""

from __future__ import annotations

import errno
import os
import select
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest
from support.pidfds import pidfd_open
from support.raylet_worker import Order

from ftray.raylet.workers.fork_client import ForkServerSpec, start_by_exec
from ftray.raylet.workers.fork_messages import (
    End,
    Fork,
    Forked,
    ForkFailed,
    Kill,
    Reaped,
    Report,
    decode_report,
    encode,
)
from ftray.raylet.workers.fork_server import BEGIN_MS, ForkServer
from ftray.store.arena import memory_file

pytestmark = pytest.mark.python_build

ROOT = Path(__file__).resolve().parents[3]


class Harness:
    """A template, seen from the node's end of its socket."""

    def __init__(self, log: Path) -> None:
        self.arena_fd = memory_file("arena")
        spec = ForkServerSpec(self.arena_fd, str(log), "support.raylet_worker:obey", "support.raylet_worker:Order")
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("PYTHONPATH", f"{ROOT}:{ROOT / 'tests'}")
            self.process = start_by_exec(spec)
        self.process.sock.settimeout(20)
        self.log = log

    def fork(self, name: bytes, what: str, argument: int = 0) -> tuple[int, int]:
        """Asks for a worker; returns the read ends of its stdout and stderr."""
        out_r, out_w = os.pipe()
        err_r, err_w = os.pipe()
        request = Fork(name, msgspec.msgpack.encode(Order(what, argument)))
        socket.send_fds(self.process.sock, [encode(request)], [out_w, err_w])
        os.close(out_w)
        os.close(err_w)
        return out_r, err_r

    def kill(self, name: bytes) -> None:
        self.process.sock.send(encode(Kill(name)))

    def report(self) -> Report:
        data = self.process.sock.recv(65536)
        assert data, f"the template is gone: {self.log.read_text()}"
        return decode_report(data)

    def close(self) -> None:
        self.process.sock.close()
        os.waitpid(self.process.pid, 0)
        os.close(self.arena_fd)


@pytest.fixture(scope="module")
def harness(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Harness]:
    """One fork server for the tests that read all its reports and leave no worker."""
    made = Harness(tmp_path_factory.mktemp("fork_server") / "log")
    yield made
    made.close()


@pytest.fixture
def own_harness(tmp_path: Path) -> Iterator[Harness]:
    made = Harness(tmp_path / "log")
    yield made
    made.close()


def read_all(*fds: int) -> list[bytes]:
    """Reads until end-of-file, and closes."""
    found = []
    for fd in fds:
        with os.fdopen(fd, "rb") as file:
            found.append(file.read())
    return found


def read_line(fd: int) -> bytes:
    with os.fdopen(os.dup(fd), "rb", buffering=0) as file:
        return file.readline()


def wait_gone(pid: int) -> None:
    """Waits until a process that is not our child has ended. Raises if that takes long."""
    try:
        pidfd = pidfd_open(pid)
    except ProcessLookupError:
        return
    poll = select.poll()
    poll.register(pidfd, select.POLLIN)
    assert poll.poll(10_000), f"process {pid} lives"
    os.close(pidfd)


def test_a_worker_is_forked_and_reaped(harness: Harness) -> None:
    out, err = harness.fork(b"w1", "exit", 7)
    forked = harness.report()
    assert isinstance(forked, Forked)
    assert forked.worker_id == b"w1"
    assert harness.report() == Reaped(b"w1", forked.pid, 7)
    assert read_all(out, err) == [b"to stdout\n", b"to stderr\n"]


def test_a_worker_inherits_nothing_but_what_it_should(own_harness: Harness) -> None:
    # The pipes of these workers pass through the template.
    fds = [fd for _ in range(3) for fd in own_harness.fork(b"sleeper", "sleep")]
    out, err = own_harness.fork(b"w1", "report")
    text, errors = read_all(out, err)
    assert errors == b""
    expected = [0, 1, 2, own_harness.arena_fd]
    assert text.decode().strip() == f"{expected} True [True, True] True True None"
    for fd in fds:
        os.close(fd)


def test_descriptors_are_closed_up_to_the_last_one_that_is_open() -> None:
    """Not up to the limit, which may be a billion: some builds of Python close one by one."""
    code = """
import os, resource
from ftray.raylet.workers import fork_server as template

soft = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
null = os.open(os.devnull, os.O_RDONLY)
kept, gone = os.dup2(null, 50), os.dup2(null, 60)
closed, closerange = [], os.closerange
os.closerange = lambda start, end: (closed.append(end - start), closerange(start, end))
template.system.close_all_but((kept,))
assert sum(closed) < 70 < soft, (closed, soft)
assert os.listdir("/proc/self/fd") == ["0", "1", "2", "3", "50"], os.listdir("/proc/self/fd")  # 3 is of the listing
"""
    subprocess.run([sys.executable, "-c", code], check=True, cwd=ROOT)


def test_exit_statuses_are_reported(harness: Harness) -> None:
    for name, what, argument, status in (
        (b"a", "exit", 0, 0),
        (b"b", "signal", signal.SIGSEGV, -signal.SIGSEGV),
        (b"c", "signal", signal.SIGKILL, -signal.SIGKILL),
        (b"d", "raise", 0, 70),
    ):
        pipes = harness.fork(name, what, int(argument))
        forked = harness.report()
        reaped = harness.report()
        assert isinstance(forked, Forked)
        assert reaped == Reaped(name, forked.pid, status)
        _, errors = read_all(*pipes)
        assert (b"RuntimeError: the entry raised" in errors) == (what == "raise")


def test_a_kill_takes_the_whole_group(harness: Harness) -> None:
    out, err = harness.fork(b"w1", "family", -1)
    assert isinstance(harness.report(), Forked)
    child = int(read_line(out))
    harness.kill(b"w1")
    reaped = harness.report()
    assert isinstance(reaped, Reaped)
    assert reaped.status == -signal.SIGKILL
    wait_gone(child)
    assert read_all(out, err) == [b"", b""]


def test_what_a_worker_leaves_behind_is_killed_and_reaped(harness: Harness) -> None:
    out, err = harness.fork(b"w1", "family", 5)
    forked = harness.report()
    reaped = harness.report()
    assert isinstance(forked, Forked)
    assert reaped == Reaped(b"w1", forked.pid, 5)
    text, _ = read_all(out, err)
    wait_gone(int(text))


def test_a_graceful_exit_gets_time_once_it_has_begun(harness: Harness) -> None:
    """One ends at once, one takes longer than it may take to begin, and one does not begin at all."""
    pids = {}
    fds = []
    for name, what in ((b"quick", "sleep"), (b"slow", "linger"), (b"deaf", "stay")):
        pipes = harness.fork(name, what, BEGIN_MS + 200)
        fds += pipes
        forked = harness.report()
        assert isinstance(forked, Forked)
        pids[name] = forked.pid
        if what != "sleep":
            assert read_line(pipes[0]) == b"ready\n"
    for name in (*pids, b"nobody"):
        harness.process.sock.send(encode(End(name)))
    ends = [harness.report() for _ in range(3)]
    assert ends == [
        Reaped(b"quick", pids[b"quick"], -signal.SIGTERM),
        Reaped(b"deaf", pids[b"deaf"], -signal.SIGKILL),
        Reaped(b"slow", pids[b"slow"], 7),
    ]
    read_all(*fds)


def test_killing_an_unknown_worker_does_nothing(harness: Harness) -> None:
    harness.kill(b"nobody")
    fds = harness.fork(b"w1", "exit")
    assert isinstance(harness.report(), Forked)
    assert isinstance(harness.report(), Reaped)
    read_all(*fds)


def test_workers_exit_with_the_fork_server(own_harness: Harness) -> None:
    fds = [*own_harness.fork(b"w1", "sleep"), *own_harness.fork(b"w2", "family", -1)]
    pids = []
    for _ in range(2):
        forked = own_harness.report()
        assert isinstance(forked, Forked)
        pids.append(forked.pid)
    pids.append(int(read_line(fds[2])))
    own_harness.process.sock.shutdown(socket.SHUT_RDWR)
    for pid in pids:
        wait_gone(pid)
    read_all(*fds)


def test_workers_exit_when_the_fork_server_is_killed(own_harness: Harness) -> None:
    fds = own_harness.fork(b"w1", "sleep")
    forked = own_harness.report()
    assert isinstance(forked, Forked)
    os.kill(own_harness.process.pid, signal.SIGKILL)
    wait_gone(forked.pid)
    read_all(*fds)


def test_a_fork_that_fails_is_an_answer(monkeypatch: pytest.MonkeyPatch) -> None:
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    template = ForkServer(theirs, "support.raylet_worker:obey", "support.raylet_worker:Order", ())

    def no_fork() -> int:
        raise OSError(errno.EAGAIN, os.strerror(errno.EAGAIN))

    monkeypatch.setattr(os, "fork", no_fork)
    monkeypatch.setattr(template._program, "prepare", lambda start: None)  # It would freeze this process's objects.
    read_end, write_end = os.pipe()
    template._fork(Fork(b"w1", b""), (write_end,))
    report = decode_report(ours.recv(65536))
    assert isinstance(report, ForkFailed) and report.worker_id == b"w1"
    assert report.error.startswith("cannot fork: Resource temporarily unavailable") and "pids.max" in report.error
    assert read_all(read_end) == [b""]  # its end has been closed
    ours.close()
    theirs.close()


def test_a_worker_that_is_killed_before_it_is_forked(monkeypatch: pytest.MonkeyPatch) -> None:
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    template = ForkServer(theirs, "support.raylet_worker:obey", "support.raylet_worker:Order", ())
    read_end, write_end = os.pipe()
    socket.send_fds(ours, [encode(Fork(b"w1", b""))], [write_end])
    os.close(write_end)
    ours.send(encode(Kill(b"w1")))
    template._read_requests()
    assert decode_report(ours.recv(65536)) == ForkFailed(b"w1", "not wanted any more")
    assert read_all(read_end) == [b""]
    ours.close()
    theirs.close()
