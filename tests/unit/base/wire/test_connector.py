"""Opening TCP connections: names, several addresses, refusals, and the options of each role."""

from __future__ import annotations

import contextlib
import os
import select
import socket
import threading
from collections.abc import Callable, Iterator

import pytest
from support.wire_hosts import Recorder, make_reactor

from ftray.base.wire import resolver as names_module
from ftray.base.wire import tcp
from ftray.base.wire.connector import connect_blocking
from ftray.base.wire.handshake import ROLE_GCS, ROLE_PEER, ROLE_TASK, ROLE_TOOL, ROLE_TRANSFER
from ftray.base.wire.messages import WorkerBlocked
from ftray.base.wire.reactor import Reactor
from ftray.base.wire.resolver import NAMES, Names

LIMIT_S = 20.0


@pytest.fixture
def reactor() -> Iterator[Reactor]:
    with contextlib.closing(make_reactor()) as made:
        yield made
        assert made.handler_errors == []


def run(reactor: Reactor, until: Callable[[], object]) -> None:
    deadline_ms = reactor.now_ms() + LIMIT_S * 1000
    while not until():
        assert reactor.now_ms() < deadline_ms
        reactor.poll(min(reactor.next_timer_s(), 1.0))


@contextlib.contextmanager
def silent(host: str, port: int = 0) -> Iterator[int]:
    """A port that drops SYNs, because its accept queue is full."""
    with socket.create_server((host, port), backlog=0) as full, socket.create_connection(full.getsockname()):
        select.select([full], [], [], LIMIT_S)
        yield full.getsockname()[1]


@pytest.mark.parametrize("role", [ROLE_GCS, ROLE_PEER, ROLE_TASK, ROLE_TOOL, ROLE_TRANSFER])
def test_both_ends_send_keepalives(reactor: Reactor, role: int) -> None:
    server = Recorder()
    link = reactor.connect(reactor.listen("tcp:127.0.0.1:0", server.accept), role, Recorder())
    run(reactor, lambda: server.links)
    for sock in (link.sock, server.links[0].sock):
        assert sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) < 30
        assert (sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) > 10**9) == (role in tcp.DURABLE_ROLES)


def test_the_reactor_serves_other_links_during_a_lookup(reactor: Reactor, monkeypatch: pytest.MonkeyPatch) -> None:
    answer = threading.Event()
    server = Recorder()
    monkeypatch.setattr(NAMES, "_hosts", {})
    monkeypatch.setattr(NAMES, "_look_up", lambda host: ("127.0.0.1",) * answer.wait(LIMIT_S))
    endpoint = reactor.listen("tcp:127.0.0.1:0", server.accept)
    reactor.connect(endpoint.replace("127.0.0.1", "head1"), ROLE_GCS, Recorder()).send(WorkerBlocked(), b"by name")
    reactor.connect(endpoint, ROLE_GCS, Recorder()).send(WorkerBlocked(), b"by number")
    run(reactor, lambda: server.payloads)
    answer.set()
    run(reactor, lambda: len(server.payloads) == 2)
    assert server.payloads == [b"by number", b"by name"]


def test_a_reset_is_a_refusal_and_a_timeout_is_not() -> None:
    with contextlib.closing(make_reactor(handshake_timeout_ms=100)) as reactor, silent("127.0.0.2") as port:
        links = [reactor.connect(f"tcp:127.0.0.{last}:{port}", ROLE_GCS, Recorder()) for last in (2, 3)]
        run(reactor, lambda: all(link.closed for link in links))
        assert [link.refused for link in links] == [False, True]


def test_closing_a_pending_link_releases_its_descriptors(reactor: Reactor) -> None:
    with silent("127.0.0.1") as port:
        before = set(os.listdir("/proc/self/fd"))
        link = reactor.connect(f"tcp:127.0.0.1:{port}", ROLE_GCS, Recorder())
        reactor.poll(0)
        assert not link.hung_up
        link.close("not needed")
        assert len(os.listdir("/proc/self/fd")) <= len(before)


def test_every_address_is_tried_and_all_must_refuse() -> None:
    names = Names(lambda host: ("127.0.0.2", "127.0.0.3", "127.0.0.4"))
    with silent("127.0.0.3") as port:
        with socket.create_server(("127.0.0.4", port)), connect_blocking("head1", port, LIMIT_S, names) as sock:
            assert sock.getpeername()[0] == "127.0.0.4"
        with pytest.raises(TimeoutError):
            connect_blocking("head1", port, 0.1, names)
    with pytest.raises(ConnectionRefusedError):
        connect_blocking("head1", port, LIMIT_S, names)


def test_a_pending_connection_follows_a_name_to_its_new_address(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(names_module, "REFRESH_S", 0.0)
    old = iter([("127.0.0.2",)] * 3)
    names = Names(lambda host: next(old, ("127.0.0.3",)))
    with silent("127.0.0.2") as port, socket.create_server(("127.0.0.3", port)):
        with connect_blocking("head1", port, LIMIT_S, names) as sock:
            assert sock.getpeername()[0] == "127.0.0.3"
