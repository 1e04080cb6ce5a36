"""Members of a cluster are cut off from others: between machines made of namespaces, and by their own processes."""

from __future__ import annotations

import errno
import socket
from contextlib import closing
from pathlib import Path

import pytest

from chaos.harness import machines
from chaos.harness.namespaces import NamespaceBoard, NamespaceCluster
from ftray.chaos.conditions import Condition
from ftray.chaos.control import connect
from ftray.chaos.layered import LayeredCluster
from ftray.exceptions import GcsUnavailableError
from ftray.gcs.state.commands import KvPut

LIMIT_S = 20.0


@pytest.mark.parametrize("real", [False, True], ids=["processes", "machines"])
def test_a_head_that_is_cut_off_in_one_direction_answers_nobody_until_that_is_over(real: bool) -> None:
    if real and (why_not := machines.why_not()):
        pytest.skip(why_not)
    with (NamespaceCluster if real else LayeredCluster)(heads=1) as cluster:
        for kind, arriving in (("mute", False), ("deaf", True)):
            with connect(cluster.endpoints, cluster.token, LIMIT_S) as client:
                assert client.command(KvPut(kind, b"first", b"1")).ok
                cluster.board.hold("cut", [Condition("cut", "head 0", arriving=arriving, leaving=not arriving)])
                client.timeout_s = 0.3
                with pytest.raises(GcsUnavailableError):
                    client.command(KvPut(kind, b"second", b"2"))
                cluster.board.clear()
                client.timeout_s = LIMIT_S
                assert client.command(KvPut(kind, b"third", b"3")).ok
                assert client.kv_get(kind, b"second") == b"2", kind  # it was under way all the time


def test_icmp_errors_and_packet_loss_are_real_between_machines(tmp_path: Path) -> None:
    if why_not := machines.why_no_firewall():
        pytest.skip(why_not)
    with closing(machines.Machines()) as made:
        board = NamespaceBoard(str(tmp_path), made)
        with made.inside("node 0"):
            server = socket.create_server((made.address("node 0"), 0))

        def connect(timeout_s: float, *conditions: Condition) -> int:
            board.hold("fault", list(conditions))
            with socket.socket() as client:
                client.settimeout(timeout_s)
                return client.connect_ex(server.getsockname())

        with server:
            assert connect(LIMIT_S, Condition("cut", "node 0", icmp="host-unreachable")) == errno.EHOSTUNREACH
            assert connect(0.1, Condition("lossy", "node 0", amount=1.0)) == errno.EAGAIN
            assert connect(LIMIT_S) == 0


def test_machines_of_members_that_are_gone_are_used_again() -> None:
    if why_not := machines.why_not():
        pytest.skip(why_not)
    made = machines.Machines()
    addresses = set()
    try:
        for number in range(300):  # more than there are addresses
            addresses.add(made.address(f"node {number}"))
            made.vacate(f"node {number}")
    finally:
        made.close()
    assert len(addresses) == machines.VACANT + 1
