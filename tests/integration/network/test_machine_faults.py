"""The faults of `tests/support/machines.py` really happen, so the tests that survive them prove something."""

from __future__ import annotations

import errno
import socket
import time
from collections.abc import Iterator

import pytest
from support.machines import Machine, network, outage
from support.network_devices import in_network

pytestmark = [pytest.mark.slow, pytest.mark.waits, pytest.mark.needs("namespaces")]
PORT = 7000


@pytest.fixture
def machines() -> Iterator[list[Machine]]:
    with network(3) as made:
        yield made


def family(address: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in address else socket.AF_INET


def listen(machine: Machine, address: str) -> socket.socket:
    return in_network(machine.pid, lambda: socket.create_server((address, PORT), family=family(address), backlog=512))


def connect(machine: Machine, address: str, timeout_s: float = 10.0) -> int:
    """The error number: 0 for success, EAGAIN for a timeout."""
    with in_network(machine.pid, lambda: socket.socket(family(address))) as client:
        client.settimeout(timeout_s)
        return client.connect_ex((address, PORT))


@pytest.mark.parametrize("version", [4, 6])
@pytest.mark.parametrize(
    ("how", "error"),
    [("drop", errno.EAGAIN), ("host-unreachable", errno.EHOSTUNREACH), ("port-unreachable", errno.ECONNREFUSED)],
)
def test_an_outage_lasts_for_its_block(machines: list[Machine], how: str, error: int, version: int) -> None:
    a, b, c = machines
    address = b.address if version == 4 else b.address6
    with listen(b, address):
        with outage([a], how):
            with outage([b], how, peers=[a]):
                assert connect(c, address) == 0
            assert connect(a, address, 0.2 if how == "drop" else 10.0) == error
        assert connect(a, address) == 0


def test_loss_drops_some_packets(machines: list[Machine]) -> None:
    a, b, _ = machines
    with listen(b, b.address), outage([a], "loss"):
        assert {connect(a, b.address, 0.02) for _ in range(100)} == {0, errno.EAGAIN}


def test_a_reboot_keeps_the_disk_the_address_and_the_latency(machines: list[Machine]) -> None:
    a, b, _ = machines
    b.set_latency(rtt_ms=100)
    b.run("touch", "/tmp/file", "/dev/shm/file")
    for new_disk in (False, True):
        b.power_off()
        assert connect(a, b.address, 0.2) == errno.EAGAIN
        b.power_on(new_disk)
        assert b.run("ls", "/tmp", "/dev/shm").split().count("file") == (0 if new_disk else 1)
        with listen(b, b.address):
            assert connect(a, b.address) == 0
            started = time.monotonic()
            assert connect(a, b.address) == 0
            assert time.monotonic() - started >= 0.1


def test_each_machine_has_its_own_name_server(machines: list[Machine]) -> None:
    a, b, c = machines
    lookup = """
import socket
try:
    print(*sorted({each[4][0] for each in socket.getaddrinfo("head.test", 1)}))
except socket.gaierror as error:
    print(error.errno)
"""
    a.names["head.test"] = f"{c.address} {c.address6}"
    assert a.python(lookup).split() == [c.address, c.address6]
    assert int(b.python(lookup)) == socket.EAI_NONAME
    a.name_server_answers = False
    assert int(a.python(lookup, env={"RES_OPTIONS": "timeout:1 attempts:1"})) == socket.EAI_AGAIN
