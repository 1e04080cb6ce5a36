"""Real heads with slow disks, long round trips, and addresses that differ from those they were started with."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest
from support.machines import Machine, network

pytestmark = [pytest.mark.slow, pytest.mark.waits, pytest.mark.needs("namespaces")]

SLOW_DISK = """
import os, time
def slow(real):
    def sync(fd):
        if os.path.exists("/tmp/sync_s"):
            with open("/tmp/sync_s") as file:
                time.sleep(float(file.read() or 0))
        real(fd)
    return sync
os.fsync, os.fdatasync = slow(os.fsync), slow(os.fdatasync)
"""

DRIVER = """
import ftray
ftray.init(address="auto")

@ftray.remote(resources={"here": 1}, num_cpus=0)
class Echo:
    def echo(self, value):
        return value

first = Echo.options(name="first").remote()
print("ready", ftray.get(first.echo.remote(1)))
input()
print("done", ftray.get([each.echo.remote(2) for each in (ftray.get_actor("first"), Echo.remote())]))
"""


def start_heads(machines: list[Machine]) -> str:
    address = ",".join(f"{each.address}:6380" for each in machines)

    def start(machine: Machine) -> None:
        machine.run("sh", "-c", 'mkdir /tmp/site; echo "$0" > /tmp/site/sitecustomize.py', SLOW_DISK)
        machine.environ["PYTHONPATH"] = "/tmp/site"
        machine.ftray(
            "start", "--head", "--host", machine.address, "--num-cpus", "0", "--object-store-memory", "80MB",
            *(("--heads", address) if len(machines) > 1 else ()), "--gcs-dir", "/tmp/gcs",
        )  # fmt: skip

    with ThreadPoolExecutor() as pool:
        list(pool.map(start, machines))
    return address


def join(machine: Machine, address: str) -> None:
    resources = ("--num-cpus", "1", "--resources", '{"here": 2}', "--object-store-memory", "80MB")
    machine.ftray("start", "--address", address, *resources)


def leader_of(heads: list[Machine], asker: Machine) -> Machine:
    (row,) = [each for each in asker.ftray("heads", "list")["heads"] if each["role"] == "leader"]
    return next(each for each in heads if row["endpoint"] == f"tcp:{each.address}:6380")


def test_distant_heads_with_slow_disks_survive_the_power_loss_of_their_leader() -> None:
    with network(4) as (node, *heads):
        for machine in (node, *heads):
            machine.set_latency(rtt_ms=75)
        join(node, start_heads(heads))
        driver = node.program(DRIVER)
        driver.read("ready")
        for head in heads:
            head.run("sh", "-c", "echo 0.5 > /tmp/sync_s")
        leader_of(heads, node).power_off()
        driver.go_on()
        assert driver.read("done").strip() == "[2, 2]"


def test_a_single_head_with_a_slow_disk_does_not_become_suspect() -> None:
    with network(2) as (node, head):
        address = start_heads([head])
        head.run("sh", "-c", "echo 0.1 > /tmp/sync_s")
        join(node, address)
        driver = node.program(DRIVER)
        driver.read("ready")
        head.run("sh", "-c", "echo 2 > /tmp/sync_s")
        driver.go_on()
        assert driver.read("done").strip() == "[2, 2]"
        for machine in (node, head):
            log = machine.run("find", "/tmp", "-name", "raylet.log", "-exec", "tail", "-v", "-n+1", "{}", "+")
            assert log and "suspect" not in log


def test_heads_are_used_through_a_load_balancer_alone() -> None:
    with network(4) as (node, *heads):
        start_heads(heads)
        backends = ", ".join(f"{number}: {head.address}" for number, head in enumerate(heads))
        balancer = f"{node.address.rpartition('.')[0]}.200"
        node.nft(f"""table ip balancer {{
            chain spread {{
                type nat hook output priority -100
                ip daddr {balancer} dnat to numgen inc mod 3 map {{ {backends} }}
            }}
            chain direct {{
                type filter hook output priority -150
                ip daddr != {{ {balancer}, {node.address} }} tcp dport 6380 drop
            }}
        }}\n""")
        join(node, f"{balancer}:6380")
        driver = node.program(DRIVER)
        driver.read("ready")
        moved = node.ftray("heads", "transfer")
        assert moved["leader"] != moved["former"] and all(row["role"] != "away" for row in moved["heads"])
        leader_of(heads, heads[0]).power_off()
        driver.go_on()
        assert driver.read("done").strip() == "[2, 2]"
