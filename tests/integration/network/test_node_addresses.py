"""Heads and nodes find each other by names, over IPv6 and through port mappings, or are told why not."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from typing import Any

import pytest
from support.machines import HAS_IPV6, Machine, network

pytestmark = [pytest.mark.slow, pytest.mark.waits, pytest.mark.needs("namespaces")]
HEAD = ("--head", "--host", "0.0.0.0")
PORT_MAPPING = "table ip n { chain p { type nat hook prerouting priority 0; tcp dport 9000 redirect to 7000; }; }"
USE_ALL_NODES = """
import ftray
from ftray.util.scheduling_strategies import NodeAffinitySchedulingStrategy as On
ftray.init(address=%r)
make = ftray.remote(lambda: bytes(10**6))
refs = [make.options(scheduling_strategy=On(n["NodeID"], soft=False)).remote() for n in ftray.nodes() if n["Alive"]]
print(len(ftray.get(refs, timeout=20)))
"""


@pytest.fixture
def machines() -> Iterator[list[Machine]]:
    with network(3) as made:
        yield made


def launch(machine: Machine, *arguments: str) -> subprocess.Popen[bytes]:
    command = [sys.executable, "-m", "ftray.cli", "start", "--num-cpus", "1", "--object-store-memory", "64MB"]
    return machine.start(*command, *arguments, stdout=subprocess.PIPE, stderr=subprocess.PIPE)


def finish(*processes: subprocess.Popen[bytes]) -> None:
    for process in processes:
        _, errors = process.communicate(timeout=40)
        assert process.returncode == 0 and b"Warning" not in errors, errors


def start(machine: Machine, *arguments: str) -> dict[str, Any]:
    return dict(json.loads(launch(machine, *arguments, "--json").communicate(timeout=40)[0]))


def nodes_used(machine: Machine, address: str = "auto") -> int:
    return int(machine.python(USE_ALL_NODES % address).splitlines()[-1])


@pytest.mark.parametrize("stale", [False, True])
def test_a_head_and_a_node_wait_for_the_heads_name(machines: list[Machine], stale: bool) -> None:
    head, node, old = machines
    if stale:
        head.names["head"] = node.names["head"] = old.address
    waiting = [launch(head, "--head", "--host", "head"), launch(node, "--address", "head:6380")]
    for process in waiting:
        assert process.stderr is not None and b"retrying for up to" in process.stderr.readline()
    head.names["head"] = node.names["head"] = head.address
    finish(*waiting)
    assert nodes_used(node, f"{head.address}:6380") == 2


@pytest.mark.skipif(not HAS_IPV6, reason="this kernel has no IPv6")
def test_ipv6_names_and_addresses(machines: list[Machine]) -> None:
    head, a, b = machines
    for machine in machines:
        machine.names.update(head=head.address6, b=b.address6)
    address = f"[{head.address6}]:6380"
    assert start(head, "--head", "--host", head.address6)["address"] == address
    finish(launch(a, "--address", "head:6380"), launch(b, "--address", address, "--host", "b"))
    assert nodes_used(a, address) == 3


@pytest.mark.skipif(not HAS_IPV6, reason="this kernel has no IPv6")
@pytest.mark.parametrize("form", ["[{}]:6380", "{}:6380"])
def test_a_head_restarts_under_the_spelling_in_its_journal(machines: list[Machine], form: str) -> None:
    head = machines[0]
    own = ("--head", "--host", head.address6, "--gcs-dir", "/tmp/gcs")
    finish(launch(head, *own, "--heads", form.format(head.address6)))
    head.ftray("stop")
    assert start(head, *own)["address"] == form.format(head.address6)


def test_new_programs_run_while_the_name_server_is_down(machines: list[Machine]) -> None:
    head, node, _ = machines
    head.names["head"] = node.names["head"] = head.address
    finish(launch(head, "--head", "--host", "head"), launch(node, "--address", "head:6380"))
    head.name_server_answers = node.name_server_answers = False
    assert nodes_used(node, "head:6380") == 2


def test_a_head_and_a_node_behind_port_mappings(machines: list[Machine]) -> None:
    head, node, _ = machines
    for machine, role in ((head, HEAD), (node, ("--address", f"{head.address}:9000"))):
        machine.nft(PORT_MAPPING)
        finish(launch(machine, *role, "--port", "7000", "--advertise", f"{machine.address}:9000"))
    assert nodes_used(head) == nodes_used(node) == 2


@pytest.mark.parametrize("host", ["0.0.0.0", "head"])
def test_loopback_is_not_advertised_to_other_machines(machines: list[Machine], host: str) -> None:
    head, node, _ = machines
    head.names["head"] = "127.0.1.1"
    node.names["head"] = head.address
    node.names["myself"] = "127.0.1.1"
    finish(launch(head, "--head", "--host", host))
    finish(launch(head, "--address", "localhost:6380"))
    assert "loopback" in start(node, "--address", "head:6380", "--host", "127.0.0.1")["error"]
    finish(launch(node, "--address", "head:6380", "--host", "myself"))
    assert nodes_used(node) == nodes_used(head, "localhost:6380") == 3


def test_a_new_head_finds_its_own_address(machines: list[Machine]) -> None:
    head, new, _ = machines
    finish(launch(head, *HEAD, "--heads", f"{head.address}:6380"))
    answer = start(new, "--head", "--address", f"{head.address}:6380", "--port", "6380")
    assert answer["waits_as"] == f"{new.address}:6380"


def test_an_unreachable_node_is_warned_and_joins(machines: list[Machine]) -> None:
    head, node, _ = machines
    finish(launch(head, *HEAD))
    node.nft("table ip f { chain i { type filter hook input priority 0; tcp dport 7000 drop; }; }")
    answer = start(node, "--address", f"{head.address}:6380", "--port", "7000")
    assert answer["ok"] and f"cannot be reached at its advertised address {node.address}:7000" in answer["warning"]


def test_heads_that_cannot_reach_their_own_advertised_address(machines: list[Machine]) -> None:
    heads = ",".join(f"{each.address}:9000" for each in machines)
    for machine in machines:
        machine.nft(PORT_MAPPING)
    own = (*HEAD, "--heads", heads, "--port", "7000", "--advertise")
    finish(*[launch(each, *own, f"{each.address}:9000") for each in machines])
    assert [nodes_used(each) for each in machines] == [3, 3, 3]
