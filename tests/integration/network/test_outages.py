"""Programs survive network outages, latency and reboots with default settings, on machines made of namespaces.

The sleeps in these tests are the durations of the faults.
"""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from contextlib import contextmanager

import pytest
from support.machines import OUTAGES, Machine, Program, network, outage
from support.processes import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(180), pytest.mark.waits, pytest.mark.needs("namespaces")]

SHORT_S = 8.0
LONG_S = 45.0
Machines = dict[str, Machine]

PRELUDE = """
import faulthandler, itertools, random, select, sys, time
import ftray
faulthandler.dump_traceback_later(120, exit=True)
ftray.init(address="auto")

def asked():
    return bool(select.select([sys.stdin], [], [], 0)[0] and sys.stdin.readline())

def members():
    return sorted((node["NodeID"], node["Alive"]) for node in ftray.nodes())
"""

FRAGILE = """
from chaos.harness.driver_leaks import in_driver
from ftray.chaos.leaks import waited
from ftray.chaos.workloads import base, fragile

before = members()
workload = fragile.make(base.WorkloadContext("/tmp/trace", "/tmp", random.Random(0)))
workload.round(0)
print("running")
rounds = itertools.count(1)
while not asked():
    workload.round(next(rounds))
workload.round(next(rounds))
assert members() == before, ftray.nodes()
del workload
print("leaked", waited(in_driver, 10))
"""

COUNTER = """
@ftray.remote(num_cpus=0, resources={"a": 1})
class Counter:
    count = 0

    def increment(self):
        time.sleep(0.05)
        self.count += 1
        return self.count

    def put(self):
        return [ftray.put(b"x" * 1_000_000)]

before = members()
counter = Counter.remote()
(kept,) = ftray.get(counter.put.remote())
print("running")
counts = itertools.count(1)
while not asked():
    assert ftray.get([counter.increment.remote() for _ in range(2)]) == [next(counts), next(counts)]
assert ftray.get(counter.increment.remote()) == next(counts)
assert ftray.get(Counter.remote().increment.remote()) == 1
assert members() == before, ftray.nodes()
print("kept", len(ftray.get(kept)))
"""

WORD_COUNT = """
import pathlib, sysconfig
from ftray.chaos.demo import counting, job

@ftray.remote(num_cpus=0, resources={"a": 1})
class Total:
    "Cannot restart, and a repeated call would count twice."

    def __init__(self):
        self.counts = counting.Counts()

    def add(self, counts):
        self.counts.merge(counts)
        return self.counts

paths = [str(path) for path in sorted(pathlib.Path(sysconfig.get_path("stdlib"), "email").glob("*.py"))]
expected = job.count_files(paths)
total = Total.remote()
for passes in itertools.count(1):
    report = asked()
    (counts,) = job.run([[path] for path in paths], "/tmp/trace")
    wrong = counting.differences(ftray.get(total.add.remote(counts)), counting.merged([expected] * passes))
    assert expected.words and not wrong, wrong
    if report:
        print("right with nodes:", sum(alive for _, alive in members()))
"""


@contextmanager
def started_cluster() -> Iterator[Machines]:
    """A running cluster: the only head, the driver's node, and two more nodes."""
    with network(4) as made:
        named = dict(zip(("head", "driver", "a", "b"), made, strict=True))
        for name in named:
            start(named, name)
        yield named
        logs = {name: each.run("sh", "-c", "cat /tmp/s/session_*_*/logs/raylet.log") for name, each in named.items()}
        print(*(f"--- {name}\n{log}" for name, log in logs.items()))  # pytest shows them after a failure
        assert [name for name, log in logs.items() if "Traceback" in log] == []


@pytest.fixture(scope="module")
def shared_cluster() -> Iterator[Machines]:
    with started_cluster() as machines:
        yield machines


@pytest.fixture
def machines(shared_cluster: Machines) -> Machines:
    """The cluster of the tests whose outages must cost nothing. Each begins when all nodes are trusted again."""

    def is_healthy() -> bool:
        nodes = shared_cluster["head"].ftray("status")["gcs"]["nodes"]
        return [(node["state"], node["suspect"]) for node in nodes] == [("ALIVE", False)] * len(shared_cluster)

    wait_until(is_healthy, 30, "all nodes are alive, and none is suspect")
    return shared_cluster


@pytest.fixture
def own_machines() -> Iterator[Machines]:
    """A cluster for a test that reboots machines."""
    with started_cluster() as machines:
        yield machines


def start(machines: Machines, name: str) -> None:
    """Starts a machine's node, which has a resource of that name."""
    head = machines["head"].address
    if name == "head":
        role = ["--head", "--host", head, "--gcs-dir", "/tmp/gcs", "--num-cpus", "0"]
    else:
        role = ["--address", f"{head}:6380", "--num-cpus", "1"]
    machines[name].environ["FTRAY_SESSION_ROOT"] = "/tmp/s"
    machines[name].ftray("start", *role, "--resources", json.dumps({name: 100}), "--object-store-memory", "128MB")


def running(machines: Machines, code: str) -> Program:
    program = machines["driver"].program(PRELUDE + code)
    program.read("running")
    return program


def victims(machines: Machines, name: str) -> list[Machine]:
    return list(machines.values()) if name == "all" else [machines[name]]


def reboot(machines: Machines, name: str) -> None:
    machines[name].power_off()
    time.sleep(5)
    machines[name].power_on()
    start(machines, name)


@pytest.mark.parametrize(
    ("victim", "how"),
    [
        pytest.param(victim, how, marks=pytest.mark.long if (row + column) % 2 else ())
        for row, victim in enumerate(["a", "driver", "head", "all"])
        for column, how in enumerate(OUTAGES)
    ],
)
def test_a_short_outage_costs_nothing(machines: Machines, victim: str, how: str) -> None:
    program = running(machines, FRAGILE)
    with outage(victims(machines, victim), how):
        time.sleep(SHORT_S)
    program.go_on()
    assert program.read("leaked") == "[]"
    program.end()


@pytest.mark.parametrize(
    ("peer", "how"), [("driver", "drop"), pytest.param("b", "port-unreachable", marks=pytest.mark.long)]
)
def test_a_long_outage_between_two_live_nodes_costs_nothing(machines: Machines, peer: str, how: str) -> None:
    program = running(machines, FRAGILE)
    with outage([machines["a"]], how, peers=[machines[peer]]):
        time.sleep(LONG_S)
    program.go_on()
    assert program.read("leaked") == "[]"
    program.end()


@pytest.mark.parametrize(
    ("victim", "how"),
    [
        pytest.param("a", "drop", marks=pytest.mark.long),
        pytest.param("driver", "host-unreachable", marks=pytest.mark.long),
        ("all", "drop"),
    ],
)
def test_a_driver_and_an_actor_without_restarts_survive_45_s(machines: Machines, victim: str, how: str) -> None:
    program = running(machines, COUNTER)
    with outage(victims(machines, victim), how):
        time.sleep(LONG_S)
    program.go_on()
    assert program.read("kept") == "1000000"
    program.end()


def test_the_word_count_is_right_under_latency_outages_and_reboots(own_machines: Machines) -> None:
    for machine in own_machines.values():
        machine.set_latency(rtt_ms=20)
    program = own_machines["driver"].program(PRELUDE + WORD_COUNT)

    def nodes_after_a_right_pass() -> int:
        program.go_on()
        return int(program.read("right with nodes:"))

    assert nodes_after_a_right_pass() == 4
    for victim, how in (("a", "drop"), ("driver", "host-unreachable"), ("all", "loss")):
        with outage(victims(own_machines, victim), how):
            time.sleep(4)
        assert nodes_after_a_right_pass() == 4
    for name in ("b", "head"):
        reboot(own_machines, name)
        assert nodes_after_a_right_pass() >= 4  # the former node may still be suspect


def test_tasks_and_a_detached_actor_wait_for_their_machine_to_reboot(own_machines: Machines) -> None:
    program = running(
        own_machines,
        """
import os

@ftray.remote(num_cpus=0, resources={"b": 1}, max_restarts=-1, max_task_retries=-1)
class Service:
    def mark_boot(self):
        open("/dev/shm/first-boot", "w").close()

    def outlast_boot(self):
        return outlast_boot()

def outlast_boot():
    while os.path.exists("/dev/shm/first-boot"):
        time.sleep(1)
    return "done"

service = Service.options(name="service", lifetime="detached").remote()
ftray.get(service.mark_boot.remote())
on_b = ftray.remote(num_cpus=0, resources={"b": 1})
large = on_b(lambda: b"x" * 1_000_000).remote()
pending = [on_b(outlast_boot).remote(), service.outlast_boot.remote()]
ftray.wait([large], fetch_local=False)
print("running")
print("results", *ftray.get(pending), len(ftray.get(large)))
""",
    )
    reboot(own_machines, "b")
    assert program.read("results") == "done done 1000000"
    program.end()
