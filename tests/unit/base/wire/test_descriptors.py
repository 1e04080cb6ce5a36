"""A driver is given the shared memory of its node: by a real one, over its socket."""

from __future__ import annotations

import os
import resource
import socket
from collections.abc import Iterator
from types import SimpleNamespace

import pytest
from support.raylet_node import NodeProcess

from ftray.base.wire.descriptors import fetch_store_fd, receive_fds, send_store_fd
from ftray.exceptions import AuthenticationError, ProtocolError
from ftray.store.scoreboard import SCOREBOARD_BYTES, SCOREBOARDS_MAX


@pytest.fixture(scope="module")
def node() -> Iterator[NodeProcess]:
    made = NodeProcess()
    assert made.ready["ok"], made.ready
    yield made
    made.close()


def test_a_driver_is_given_the_memory_of_the_store(node: NodeProcess) -> None:
    before = len(os.listdir("/proc/self/fd"))
    token = bytes.fromhex(node.ready["token"])
    cluster_id = bytes.fromhex(node.ready["cluster_id"])
    endpoint = node.ready["raylet_endpoint"]
    first, second = (fetch_store_fd(endpoint, token, cluster_id, 20.0) for _ in range(2))
    assert os.fstat(first).st_size == (16 << 20) + SCOREBOARDS_MAX * SCOREBOARD_BYTES
    assert os.path.sameopenfile(first, second)
    assert not os.get_inheritable(first)
    os.close(first)
    os.close(second)
    with pytest.raises(AuthenticationError):
        fetch_store_fd(endpoint, bytes(32), cluster_id, 20.0)
    assert len(os.listdir("/proc/self/fd")) == before


def test_descriptors_come_in_their_order_and_are_not_inherited() -> None:
    ours, theirs = socket.socketpair(socket.AF_UNIX)
    with ours, theirs:
        socket.send_fds(ours, [b"ab"], [0, ours.fileno()])
        data, (first, second) = receive_fds(theirs, 16)
        assert data == b"ab"
        assert os.path.sameopenfile(first, 0)
        assert os.path.sameopenfile(second, ours.fileno())
        for fd in (first, second):
            assert not os.get_inheritable(fd)
            os.close(fd)


def test_the_memory_is_given_to_programs_of_this_machine_only() -> None:
    with socket.socket(socket.AF_INET) as sock, pytest.raises(ProtocolError, match="only sent over"):
        send_store_fd(SimpleNamespace(sock=sock), 0)  # type: ignore[arg-type]


def test_who_has_too_many_files_open_is_told_so(node: NodeProcess) -> None:
    token = bytes.fromhex(node.ready["token"])
    cluster_id = bytes.fromhex(node.ready["cluster_id"])
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    sock = socket.socket()
    free = sock.fileno() + 1  # for the connection, and none for what comes over it
    sock.close()
    resource.setrlimit(resource.RLIMIT_NOFILE, (free, limits[1]))
    try:
        with pytest.raises(OSError, match="too many open files"):
            fetch_store_fd(node.ready["raylet_endpoint"], token, cluster_id, 20.0)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
