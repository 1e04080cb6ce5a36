"""Links on a real network stack that drops or rejects packets."""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Callable
from pathlib import Path

import pytest
from support.machines import network, outage
from support.network_devices import in_network
from support.wire_hosts import Recorder, make_reactor

from ftray.base.wire import tcp
from ftray.base.wire.handshake import ROLE_GCS, ROLE_TASK
from ftray.base.wire.messages import WorkerBlocked

pytestmark = [pytest.mark.slow, pytest.mark.waits, pytest.mark.needs("namespaces")]


@pytest.mark.parametrize("how", ["drop", "host-unreachable", "port-unreachable"])
def test_an_outage_breaks_only_redialled_links_and_refuses_none(how: str, tmp_path: Path) -> None:
    with network(2) as (a, b), contextlib.closing(make_reactor()) as reactor:
        (tmp_path / "sockets").mkdir()
        reactor.session_dir = str(tmp_path)  # for its certificate

        def run(until: Callable[[], object]) -> None:
            deadline_ms = reactor.now_ms() + 20_000
            while not until():
                assert reactor.now_ms() < deadline_ms
                in_network(a.pid, lambda: reactor.poll(min(reactor.next_timer_s(), 1.0)))

        server = Recorder()
        endpoint = in_network(b.pid, lambda: reactor.listen(f"tcp:{b.address}:0", server.accept))
        task, gcs = (reactor.connect(endpoint, role, Recorder()) for role in (ROLE_TASK, ROLE_GCS))
        nobody = reactor.connect(f"tcp:{b.address}:1", ROLE_GCS, Recorder())
        run(lambda: task.handshake is gcs.handshake is None and nobody.closed)
        assert nobody.refused
        with outage([b], how):
            task.send(WorkerBlocked(), b"in flight")
            probe = reactor.connect(endpoint, ROLE_GCS, Recorder())
            dialled = reactor.dial(endpoint, ROLE_TASK, Recorder(), lambda link, *_: reactor.dial_again(link, endpoint))
            dialled.send(WorkerBlocked(), b"dialled")
            run(lambda: gcs.closed)
            assert not (task.closed or gcs.refused or probe.refused or dialled.refused)
            assert probe.closed == (how != "drop")
            with contextlib.suppress(OSError):  # Before Linux 6.15.
                assert task.sock.getsockopt(socket.IPPROTO_TCP, tcp.TCP_RTO_MAX_MS) == 1000
        run(lambda: len(server.payloads) == 2)
        assert sorted(server.payloads) == [b"dialled", b"in flight"]
