"""The chaos layer's versions of `ftray.base.system` calls, against plain sockets in the same process."""

from __future__ import annotations

import errno
import select
import socket
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from ftray.base import system
from ftray.base.wire.connector import connect_blocking
from ftray.chaos import layer
from ftray.chaos.board import Board
from ftray.chaos.conditions import Condition
from ftray.gcs.files import OS_FILES

LIMIT_S = 10.0
CUT = [Condition("cut", "node 0")]
Pair = tuple[socket.socket, socket.socket]


@pytest.fixture
def board(tmp_path: Path) -> Iterator[Board]:
    board = Board(str(tmp_path))
    layer.install(layer.argument(board.folder, "node 0"))
    yield board
    layer.uninstall()
    assert system.Socket is socket.socket


@pytest.fixture
def pair(board: Board) -> Iterator[Pair]:
    """A connection from the member to an unaffected peer."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        with connect_blocking(*server.getsockname(), LIMIT_S) as member, server.accept()[0] as peer:
            peer.settimeout(LIMIT_S)
            yield member, peer


def test_writes_during_a_cut_arrive_after_it_in_order(board: Board, pair: Pair, tmp_path: Path) -> None:
    member, peer = pair
    (tmp_path / "object").write_bytes(b"abc")
    board.hold("fault", CUT)
    member.send(b"1")
    with open(tmp_path / "object", "rb") as file:
        assert system.sendfile(member.fileno(), file.fileno(), 1, 2) == 2
    assert not select.select([peer], [], [], 0)[0]
    board.clear()
    member.send(b"2")
    with peer.makefile("rb") as received:
        assert received.read(4) == b"1bc2"


def test_epoll_is_quiet_during_a_cut_even_after_a_change_of_events(board: Board, pair: Pair) -> None:
    member, peer = pair
    with closing(system.epoll()) as epoll:
        epoll.register(member, select.EPOLLIN)
        board.hold("fault", CUT)
        peer.send(b"1")
        assert epoll.poll(LIMIT_S)
        with pytest.raises(BlockingIOError):
            member.recv(1)
        epoll.modify(member.fileno(), select.EPOLLIN | select.EPOLLOUT)
        assert not epoll.poll(0)
        board.clear()
        assert epoll.poll(LIMIT_S) == [(member.fileno(), select.EPOLLIN | select.EPOLLOUT)]
        assert member.recv(1) == b"1"


def test_a_connection_with_a_user_timeout_breaks_during_a_cut(board: Board, pair: Pair) -> None:
    member, peer = pair
    member.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 1)
    board.hold("fault", CUT)
    assert peer.recv(1) == b""
    with pytest.raises(TimeoutError):
        member.recv(1)


def test_connecting_hangs_during_a_cut(board: Board) -> None:
    board.hold("fault", CUT)
    with socket.create_server(("127.0.0.1", 0)) as server, pytest.raises(TimeoutError):
        connect_blocking(*server.getsockname(), 0.01)


def test_other_members_seem_to_be_on_other_machines(pair: Pair, tmp_path: Path) -> None:
    member, _ = pair
    assert member.getpeername()[0] != member.getsockname()[0]
    with socket.socket(socket.AF_UNIX) as worker:
        worker.bind(str(tmp_path / "w"))
        assert not system.exists(str(tmp_path / "w"))
    assert system.exists(str(tmp_path))


@pytest.mark.parametrize("victim", ["node 0", "node 1"])
def test_disk_and_memory_faults_affect_only_their_member(board: Board, tmp_path: Path, victim: str) -> None:
    board.hold("fault", [Condition("full-disk", victim), Condition("short-memory", victim)])
    used, total = system.machine_memory()
    assert (used == total) is (victim == "node 0")
    with open(tmp_path / "file", "wb") as file:
        fd = file.fileno()
        for write in (
            lambda: system.posix_fallocate(fd, 0, 1), lambda: system.pwrite(fd, b"1", 0),
            lambda: OS_FILES.pwrite(fd, b"1", 0),
        ):  # fmt: skip
            if victim == "node 0":
                with pytest.raises(OSError, match=rf"Errno {errno.ENOSPC}"):
                    write()
            else:
                write()
