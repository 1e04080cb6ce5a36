"""Workers' output: lines, names, rotation, forwarding, and the stderr tail."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from support.wire_hosts import install_clock

from ftray.base.config import Config
from ftray.base.wire.reactor import Reactor
from ftray.raylet.base.log_files import RotatedFile
from ftray.raylet.base.logs import (
    DRIVER_BACKLOG_BYTES_MAX,
    LINE_BYTES_MAX,
    MARKER,
    READ_BYTES,
    STDERR,
    LineSplitter,
    LogHub,
    Source,
    WorkerLogs,
    shown,
)


def test_lines_are_whole_and_named() -> None:
    splitter = LineSplitter()
    assert splitter.feed(b"a\nb") == [(Source(""), b"a")]
    assert splitter.feed(b"c\n" + MARKER + b"f\nd\n\n") == [
        (Source(""), b"bc"),
        (Source("f"), b"d"),
        (Source("f"), b""),
    ]
    assert splitter.feed(b"no newline" + MARKER + b"g\n") == [(Source("f"), b"no newline")]
    assert splitter.source.name == "g"
    assert splitter.feed(b"end") == []
    assert splitter.finish() == [(Source("g"), b"end")]
    assert splitter.finish() == []


@pytest.mark.parametrize(
    ("line", "seen"),
    [
        (b"\r20%\r40%\r", "40%"),
        (b"\b|\b/\b-", "-"),
        (b"wait 1\b2\b", "wait 2"),
        (b"\x1b[31mred\x1b[0m", "\x1b[31mred\x1b[0m"),
        (b"\x1b[2J\x1b[Hup\x1b[1A\x1b7 \x1b[?25l\x1b]0;title\x07there\x1bc", "up there"),
        (b"\xff\xc3\xa4", "\ufffd\u00e4"),
    ],
)
def test_a_line_is_shown_as_on_a_terminal(line: bytes, seen: str) -> None:
    assert shown(line) == seen


def test_a_long_line_is_cut() -> None:
    splitter = LineSplitter()
    lines = splitter.feed(b"x" * (3 * LINE_BYTES_MAX + 10) + b"\nshort\n")
    assert [len(text) for _, text in lines] == [LINE_BYTES_MAX] * 3 + [10, 5]
    assert sum(len(text) for _, text in splitter.feed(b"y" * (LINE_BYTES_MAX + 1))) == LINE_BYTES_MAX + 1
    assert splitter.finish() == []


def test_a_marker_split_across_reads_in_a_long_line() -> None:
    splitter = LineSplitter()
    half = len(MARKER) // 2
    lines = splitter.feed(b"x" * (LINE_BYTES_MAX + 1) + MARKER[:half])
    assert b"".join(text for _, text in lines) == b"x" * (LINE_BYTES_MAX + 1)
    rest = splitter.feed(MARKER[half:] + b"name\nnext\n")
    assert rest[-1] == (Source("name"), b"next")
    assert b"\x01" not in b"".join(text for _, text in rest)


def test_files_rotate(tmp_path: Path) -> None:
    path = tmp_path / "w.out"
    file = RotatedFile(str(path), bytes_max=10, files_max=3)
    assert list(tmp_path.iterdir()) == []
    for number in range(6):
        file.write(b"line %d\n" % number)
    file.close()
    assert {entry.name: entry.read_bytes() for entry in tmp_path.iterdir()} == {
        "w.out": b"line 5\n",
        "w.out.1": b"line 4\n",
        "w.out.2": b"line 3\n",
    }


def test_a_file_that_cannot_be_written_costs_lines_only(tmp_path: Path) -> None:
    file = RotatedFile(str(tmp_path / "missing" / "w.out"), 10, 2)
    file.write(b"a\n")
    assert file.sizes == []


# --- the hub ----------------------------------------------------------------------------------------------------------


class Pipes:
    def __init__(self, hub: LogHub, reactor: Reactor, pid: int = 4242) -> None:
        self.reactor = reactor
        out_r, self.out = os.pipe()
        err_r, self.err = os.pipe()
        self.logs: WorkerLogs = hub.add(pid, out_r, err_r)


class FakeLink:
    """What a hub needs of a driver's link."""

    def __init__(self) -> None:
        self.out = bytearray()
        self.sent: list[Any] = []

    def send(self, message: Any, payload: bytes = b"") -> None:
        self.sent.append(message)


@pytest.fixture
def reactor() -> Iterator[Reactor]:
    made = Reactor(Config(log_tail_lines=3), b"t", bytes(16))
    yield made
    assert made.handler_errors == []
    made.close()


@pytest.fixture
def hub(reactor: Reactor, tmp_path: Path) -> LogHub:
    return LogHub(reactor, str(tmp_path), lambda job_id, then: then(False))


def test_lines_are_written_kept_and_forwarded(hub: LogHub, reactor: Reactor, tmp_path: Path) -> None:
    link = FakeLink()
    hub.forward(b"jobA", link)  # type: ignore[arg-type]
    pipes = Pipes(hub, reactor)
    os.write(pipes.out, b"before any job\n")
    reactor.poll(0)
    pipes.logs.job_id = b"jobA"
    os.write(pipes.out, MARKER + b"f\nhello\nworld\n")
    os.write(pipes.err, b"one\ntwo\nthr\xff\nfour\n")
    reactor.poll(0)
    (message,) = link.sent  # all that one turn brought, in one message
    assert message.lines[:2] == ((1, "f", 4242, "hello"), (1, "f", 4242, "world"))
    assert [line[3] for line in message.lines[2:]] == ["one", "two", "thr\ufffd", "four"]
    assert {line[0] for line in message.lines[2:]} == {STDERR}
    assert list(pipes.logs.tail) == ["two", "thr\ufffd", "four"]
    assert (tmp_path / "worker-4242.out").read_bytes() == b"before any job\nhello\nworld\n"
    assert (tmp_path / "worker-4242.err").read_bytes() == b"one\ntwo\nthr\xff\nfour\n"
    os.write(pipes.err, b"last words")
    os.close(pipes.out)
    os.close(pipes.err)
    hub.finish(pipes.logs)
    assert pipes.logs.tail[-1] == "last words"
    assert sorted(os.listdir(tmp_path)) == ["worker-4242.err", "worker-4242.out"]


def test_a_line_without_an_end_is_forwarded_in_a_moment(
    hub: LogHub, reactor: Reactor, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = install_clock(monkeypatch)
    link = FakeLink()
    hub.forward(b"jobA", link)  # type: ignore[arg-type]
    pipes = Pipes(hub, reactor)
    pipes.logs.job_id = b"jobA"

    def run_next_timer() -> None:
        clock.advance_ms(1000 * reactor.next_timer_s() + 1)
        reactor.poll(0)

    def forwarded() -> list[tuple[int, str, int, str]]:
        """What comes next, however long that takes."""
        reactor.poll(0)
        while not link.sent:
            run_next_timer()
        return list(link.sent.pop(0).lines)

    os.write(pipes.err, MARKER + b"f\n\r20%\r\x1b[2K40%")
    assert forwarded() == [(-STDERR, "f", 4242, "40%")]
    os.write(pipes.err, b"\r60%\r" + MARKER[:5])
    assert forwarded() == [(-STDERR, "f", 4242, "60%")]
    os.write(pipes.err, MARKER[5:] + b"f\n\r\x1b[32m100%\x1b[0m\r\nnext\n")
    ended = [(STDERR, "f", 4242, text) for text in ("60%", "\x1b[32m100%\x1b[0m", "next")]
    assert forwarded() == ended
    os.write(pipes.out, b"  \r")  # nothing that could be seen
    reactor.poll(0)
    while reactor.next_timer_s() < 5.0:
        run_next_timer()
    assert link.sent == []
    os.close(pipes.out)
    os.close(pipes.err)
    hub.finish(pipes.logs)
    content = b"\r20%\r\x1b[2K40%\r60%\r\n\r\x1b[32m100%\x1b[0m\r\nnext\n"
    assert (tmp_path / "worker-4242.err").read_bytes() == content


def test_end_of_file_closes_the_pipe(hub: LogHub, reactor: Reactor) -> None:
    pipes = Pipes(hub, reactor)
    os.close(pipes.out)
    os.close(pipes.err)
    reactor.poll(0)
    assert [stream.fd for stream in pipes.logs.streams] == [-1, -1]
    hub.finish(pipes.logs)


def test_finish_does_not_wait_for_a_child_that_holds_the_pipe(hub: LogHub, reactor: Reactor) -> None:
    pipes = Pipes(hub, reactor)
    os.write(pipes.err, b"said\n")
    hub.finish(pipes.logs)
    assert list(pipes.logs.tail) == ["said"]
    os.close(pipes.out)
    os.close(pipes.err)


def test_an_iteration_reads_a_bounded_amount_of_each_stream(hub: LogHub, reactor: Reactor, tmp_path: Path) -> None:
    pipes = Pipes(hub, reactor)
    os.set_blocking(pipes.out, False)
    line = b"z" * 99 + b"\n"
    written = os.write(pipes.out, line * 2000)
    assert written >= READ_BYTES
    reactor.poll(0)
    assert (tmp_path / "worker-4242.out").stat().st_size <= READ_BYTES
    os.close(pipes.out)
    os.close(pipes.err)
    hub.finish(pipes.logs)


def test_a_driver_that_does_not_read_loses_lines_and_is_told(hub: LogHub, reactor: Reactor) -> None:
    link = FakeLink()
    hub.forward(b"jobA", link)  # type: ignore[arg-type]
    link.out = bytearray(DRIVER_BACKLOG_BYTES_MAX + 1)
    hub.notify(b"jobA", ["lost"])
    hub.notify(b"jobA", ["lost too"])
    reactor.run_timers()
    assert link.sent == []
    link.out = bytearray()
    hub.notify(b"jobA", ["heard"])
    reactor.run_timers()
    (message,) = link.sent
    assert message.dropped == 2
    assert [line[3] for line in message.lines] == ["heard"]
    link.out = bytearray(DRIVER_BACKLOG_BYTES_MAX + 1)
    hub.notify(b"jobA", ["the last one"])
    reactor.run_timers()
    link.out = bytearray()
    while len(link.sent) < 2:
        reactor.poll(reactor.next_timer_s())
    assert (link.sent[1].lines, link.sent[1].dropped) == ((), 1), "also if no other line follows"
    hub.stop_forwarding(b"jobA")
    hub.notify(b"jobA", ["to nobody"])


def run_worker(hub: LogHub, reactor: Reactor, pid: int, *writes: bytes) -> None:
    pipes = Pipes(hub, reactor, pid)
    for data in writes:
        os.write(pipes.out, data)
        reactor.poll(0)
    os.close(pipes.out)
    os.close(pipes.err)
    hub.finish(pipes.logs)


def test_the_files_of_the_oldest_ended_workers_are_deleted(hub: LogHub, reactor: Reactor, tmp_path: Path) -> None:
    reactor.config = Config(log_ended_files_max=3, log_ended_bytes_max=100, log_file_bytes_max=10)
    alive = Pipes(hub, reactor, 99)
    os.write(alive.out, b"x" * 500 + b"\n")
    run_worker(hub, reactor, 1, b"rotated\n", b"current\n")
    run_worker(hub, reactor, 2, b"a\n")
    run_worker(hub, reactor, 3)
    assert sorted(os.listdir(tmp_path)) == ["worker-1.out", "worker-1.out.1", "worker-2.out", "worker-99.out"]
    run_worker(hub, reactor, 4, b"a\n")
    assert sorted(os.listdir(tmp_path)) == ["worker-2.out", "worker-4.out", "worker-99.out"]
    run_worker(hub, reactor, 2, b"b\n")  # The pid is reused, so its file is the newest now.
    run_worker(hub, reactor, 5, b"x" * 95 + b"\n")
    assert sorted(os.listdir(tmp_path)) == ["worker-2.out", "worker-5.out", "worker-99.out"]
    assert (tmp_path / "worker-2.out").read_text() == "a\nb\n"
    os.close(alive.out)
    os.close(alive.err)
    hub.finish(alive.logs)


@pytest.mark.parametrize("running", [True, False])
def test_a_detached_actors_lines_wait_until_their_caller_is_known(
    tmp_path: Path, reactor: Reactor, running: bool
) -> None:
    creator = FakeLink()
    caller = FakeLink()
    waiting = []
    hub = LogHub(reactor, str(tmp_path), lambda job_id, then: waiting.append(then))
    hub.forward(b"jobA", creator)
    pipes = Pipes(hub, reactor)
    pipes.logs.job_id = b"jobA"
    os.write(pipes.out, MARKER + b"A\nown\n" + MARKER + b"A\t" + b"jobB".hex().encode() + b"\none\nunterminated")
    hub.send_last_output(b"jobB", caller, [], [pipes.logs])
    assert caller.sent == []
    if running:
        hub.forward(b"jobB", caller)
    for then in waiting:
        then(running)

    def texts(link: FakeLink) -> list[str]:
        return [line[3] for message in link.sent for line in message.lines]

    printed = ["one", "unterminated"]
    assert (texts(creator), texts(caller)) == ((["own"], printed) if running else (["own", *printed], []))
    assert caller.sent[-1].lines == ()
    os.close(pipes.out)
    os.close(pipes.err)
    hub.finish(pipes.logs)
