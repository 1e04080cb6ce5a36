"""The name cache never blocks, follows changes, and keeps its last answer while the name server is down."""

from __future__ import annotations

import queue
import socket
import threading

import pytest

from ftray.base.wire import resolver as names_module
from ftray.base.wire.resolver import Names, look_up

LIMIT_S = 20.0


class NameServer:
    """Holds each lookup until the test answers it."""

    def __init__(self) -> None:
        self.answers: queue.Queue[tuple[str, ...] | Exception] = queue.Queue()
        self.questions = 0
        self.names = Names(self.look_up)

    def look_up(self, host: str) -> tuple[str, ...]:
        self.questions += 1
        answer = self.answers.get(timeout=LIMIT_S)
        if isinstance(answer, Exception):
            raise answer
        return answer

    def answer(self, answer: tuple[str, ...] | Exception) -> None:
        self.answers.put(answer)
        for thread in threading.enumerate():
            if thread.name == "lookup of head1":
                thread.join(LIMIT_S)


def test_one_lookup_serves_all_callers_and_addresses_need_none(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(names_module, "REFRESH_S", LIMIT_S)
    server = NameServer()
    assert server.names.resolve("fd00::1").addresses == ("fd00::1",)
    assert [server.names.resolve("head1").addresses for _ in range(3)] == [()] * 3
    server.answer(("10.0.0.7", "fd00::7"))
    assert server.names.resolve("head1")[:3] == (("10.0.0.7", "fd00::7"), "", None)
    assert server.questions == 1


def test_the_last_good_answer_is_kept_until_there_is_a_new_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(names_module, "REFRESH_S", 0.0)
    server = NameServer()
    server.names.resolve("head1")
    server.answer(MemoryError("none left"))
    assert server.names.resolve("head1")[:2] == ((), "cannot resolve head1: none left")
    server.answer(("10.0.0.6",))
    assert server.names.resolve("head1")[:2] == (("10.0.0.6",), "")
    server.answer(socket.gaierror(socket.EAI_AGAIN, "down"))
    assert server.names.resolve("head1").addresses == ("10.0.0.6",)
    server.answer(("10.0.0.7",))
    assert server.names.resolve("head1").addresses == ("10.0.0.7",)
    server.answer(())


def test_a_lack_of_threads_is_reported_and_retried(monkeypatch: pytest.MonkeyPatch) -> None:
    def no_thread(thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    server = NameServer()
    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", no_thread)
        assert "pids.max" in server.names.resolve("head1").error
    assert server.names.resolve("head1").pending_since is not None
    server.answer(())


def test_a_malformed_name_is_an_os_error() -> None:
    with pytest.raises(OSError, match="not a valid host name"):
        look_up("x" * 100)
