"""Clusters of machines that share nothing but a network: started by the documented commands, cut, frozen and switched
off."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from support.machines import ROOT, Machine, Program, network, why_not
from support.raylet_node import wait_gone

WHY_NOT = why_not()
pytestmark = [pytest.mark.heavy, pytest.mark.skipif(bool(WHY_NOT), reason=WHY_NOT), pytest.mark.needs("namespaces")]

BEGIN = """
import socket, sys, time
import numpy as np
import ftray
ftray.init(address="auto")
LARGE = 300_000

@ftray.remote
def where(*arguments):
    return socket.gethostname()

@ftray.remote
def numbers(count=LARGE):
    return np.ones(count)

@ftray.remote
def total(*arrays):
    return float(sum(each.sum() for each in arrays))

def at(number):
    return {"resources": {f"machine{number}": 1}, "num_cpus": 0}
"""


@pytest.fixture
def machines() -> Iterator[list[Machine]]:
    with network(3) as made:
        yield made


def start(machines: list[Machine], **environ: str) -> list[dict[str, Any]]:
    """A head on the first machine, and a node on each of the others."""
    first = machines[0].address
    answers = []
    for number, machine in enumerate(machines):
        role = ["--head", "--host", first] if machine is machines[0] else ["--address", f"{first}:6380"]
        offers = ["--num-cpus", "1", "--resources", json.dumps({f"machine{number}": 100})]
        answers.append(machine.ftray("start", *role, *offers, "--object-store-memory", "64MB"))
    return answers


Begin = Callable[[str], Program]


@pytest.fixture
def begin(machines: list[Machine]) -> Begin:
    """Starts a program on the first machine."""
    return lambda code: machines[0].program(BEGIN + code)


def test_a_program_uses_all_machines(machines: list[Machine]) -> None:
    start(machines)
    for machine in machines[2:]:
        out = machine.python(
            BEGIN
            + """
spread = {"scheduling_strategy": "SPREAD"}
print(sorted(set(ftray.get([where.options(**spread).remote() for _ in range(12)]))))
made = [numbers.options(**at(number)).remote() for number in range(3)]
print([float(each.sum()) for each in ftray.get(made)])
print(ftray.get([total.options(**at(number)).remote(*made) for number in range(3)]))
put = ftray.put(np.zeros(LARGE))
print(ftray.get([total.options(**at(number)).remote(put) for number in range(3)]))

@ftray.remote
class Keeper:
    def __init__(self, kept):
        self.kept = kept

    def look(self, array):
        return socket.gethostname(), len(ftray.get(self.kept[0])) + len(array)

keepers = [Keeper.options(**at(number)).remote([put]) for number in range(3)]
print(ftray.get([keeper.look.remote(made[0]) for keeper in keepers]))
print(ftray.cluster_resources()["CPU"])
"""
        )
        hosts = ["machine-1", "machine-2", "machine-3"]
        assert out.splitlines()[-6:] == [
            str(hosts), str([300_000.0] * 3), str([900_000.0] * 3), "[0.0, 0.0, 0.0]",
            str([(host, 600_000) for host in hosts]), "3.0",
        ]  # fmt: skip


@pytest.mark.slow
@pytest.mark.waits
def test_a_machine_loses_power(machines: list[Machine], begin: Begin) -> None:
    """Nobody closes its connections. What ran there runs elsewhere, and what only it could make waits."""
    start(machines)
    program = begin("""
lost = numbers.options(**at(1)).remote()
ftray.wait([lost], fetch_local=False)

@ftray.remote(num_cpus=1, scheduling_strategy="SPREAD")
def slow(number):
    if ftray.get_runtime_context().get_attempt_number() == 0:
        print("began", socket.gethostname(), flush=True)
        time.sleep(2.5)
    return np.full(LARGE, number)

made = [slow.remote(number) for number in range(3)]
sys.stdin.readline()
started = time.monotonic()
print("sums", [float(each[0]) for each in ftray.get(made, timeout=25)], flush=True)
reason = ""
while "waits for a node" not in reason:
    try:
        ftray.get(lost, timeout=1)
    except ftray.exceptions.GetTimeoutError as error:
        reason = str(error)
print("lost", *reason.split(), flush=True)
print("nodes", sum(each["Alive"] for each in ftray.nodes()), flush=True)
""")
    began = [program.read("(slow") for _ in range(3)]
    assert {line.split()[-1] for line in began} == {"machine-1", "machine-2", "machine-3"}
    assert any(f"ip={machines[1].address}) began machine-2" in line for line in began), began
    machines[1].power_off()
    program.go_on()
    assert program.read("sums") == "[0.0, 1.0, 2.0]"
    assert "waits for a node with 1 machine1" in program.read("lost")
    assert program.read("nodes") == "2"
    program.end()


@pytest.mark.slow
@pytest.mark.waits
def test_the_machine_of_the_leading_head_loses_power(machines: list[Machine], begin: Begin) -> None:
    """With it are the leader, a node, and what ran there. The program goes on."""
    heads = ",".join(f"{machine.address}:6380" for machine in machines)
    starting = [
        machine.start(
            sys.executable, "-m", "ftray.cli", "start", "--head", "--heads", heads, "--host", machine.address,
            "--num-cpus", "1", "--gcs-dir", "/tmp/gcs", stdout=subprocess.DEVNULL,
        )
        for machine in machines
    ]  # fmt: skip
    assert [process.wait(60) for process in starting] == [0, 0, 0]
    leader = next(row["endpoint"] for row in machines[0].ftray("heads", "list")["heads"] if row["role"] == "leader")
    if machines[0].address in leader:  # where the program runs
        machines[0].ftray("heads", "transfer", f"{machines[1].address}:6380")
        leader = machines[1].address
    program = begin("""
@ftray.remote(max_restarts=-1, max_task_retries=-1, num_cpus=0)
class Actor:
    def where(self):
        return socket.gethostname()

actors = [Actor.options(name=str(number)).remote() for number in range(3)]
print("homes", sorted(ftray.get([each.where.remote() for each in actors])), flush=True)
sys.stdin.readline()

@ftray.remote(max_retries=-1)
def make(number):
    time.sleep(0.02)
    return np.full(50_000, number)

made = [make.remote(number) for number in range(100)]
print("sum", sum(float(ftray.get(each, timeout=30)[0]) for each in made), flush=True)
homes = ftray.get([ftray.get_actor(str(number)).where.remote() for number in range(3)], timeout=30)
print("homes", len(set(homes)), ftray.get(Actor.remote().where.remote(), timeout=30) in homes, flush=True)
""")
    assert program.read("homes") == "['machine-1', 'machine-2', 'machine-3']"
    next(machine for machine in machines if machine.address in leader).power_off()
    program.go_on()
    assert program.read("sum") == "4950.0"
    assert program.read("homes") == "2 True"
    program.end()


@pytest.mark.slow
@pytest.mark.waits
def test_a_cable_that_is_pulled_for_a_moment_costs_nothing(machines: list[Machine], begin: Begin) -> None:
    start(machines)
    program = begin("""
@ftray.remote(**at(1))
class Counter:
    count = 0

    def add(self):
        self.count += 1
        return self.count

counter = Counter.remote()
print("count", ftray.get(counter.add.remote()), flush=True)
sys.stdin.readline()
print("calls", ftray.get([counter.add.remote() for _ in range(100)], timeout=20)[-1], flush=True)
print("sum", ftray.get(total.options(**at(2)).remote(numbers.options(**at(1)).remote()), timeout=20), flush=True)
""")
    assert program.read("count") == "1"
    machines[1].pull_cable()
    program.go_on()
    machines[1].plug_in()
    assert program.read("calls") == "101"
    assert program.read("sum") == "300000.0"
    program.end()


@pytest.mark.slow
@pytest.mark.waits
def test_a_frozen_machine_is_fenced_when_it_wakes_up(machines: list[Machine], begin: Begin) -> None:
    """Its actor lives elsewhere by then: what the old one does counts for nobody."""
    environ = {"FTRAY_HEARTBEAT_TIMEOUT_MS": "1500", "FTRAY_HEARTBEAT_LATE_MS": "500"}
    for name, value in environ.items():
        os.environ[name] = value
    try:
        start(machines)
    finally:
        for name in environ:
            del os.environ[name]
    program = begin("""
@ftray.remote(num_cpus=0, resources={"machine1": 0.001}, max_restarts=0)
class Held:
    def ping(self):
        return "alive"

held = Held.remote()
print("ping", ftray.get(held.ping.remote()), flush=True)
sys.stdin.readline()
try:
    print("still", ftray.get(held.ping.remote(), timeout=20), flush=True)
except ftray.exceptions.ActorDiedError as error:
    print("died", str(error).replace(chr(10), " "), flush=True)
sys.stdin.readline()
deadline = time.monotonic() + 20
while sum(each["Alive"] for each in ftray.nodes()) < 3 and time.monotonic() < deadline:
    time.sleep(0.05)
print("host", ftray.get(where.options(**at(1)).remote(), timeout=20), flush=True)
""")
    assert program.read("ping") == "alive"
    machines[1].freeze()
    program.go_on()
    assert "no heartbeat" in program.read("died")
    machines[1].thaw()
    program.go_on()
    assert program.read("host") == "machine-2"
    program.end()


@pytest.mark.slow
@pytest.mark.waits
def test_a_placement_group_and_what_was_broadcast_outlive_a_machine(machines: list[Machine], begin: Begin) -> None:
    start(machines)
    program = begin("""
from ftray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

made = numbers.options(max_retries=0, **at(1)).remote(2_000_000)
ftray.util.prefetch(made).result(20)
others = [ftray.util.placement_group([{"CPU": 1, f"machine{number}": 1}]) for number in (0, 2)]
ftray.get([each.ready() for each in others], timeout=20)
inside = {"scheduling_strategy": PlacementGroupSchedulingStrategy(ftray.util.placement_group([{"CPU": 1}]))}
print("first", ftray.get(where.options(**inside).remote(), timeout=20), flush=True)
ftray.util.remove_placement_group(others[1])
sys.stdin.readline()
print("then", *ftray.get([each.options(**inside).remote(made) for each in (where, total)], timeout=20), flush=True)
""")
    assert program.read("first") == "machine-2"
    machines[1].power_off()
    program.go_on()
    assert program.read("then") == "machine-3 2000000.0"
    program.end()


@pytest.mark.slow
@pytest.mark.waits
def test_a_machine_that_was_drained_is_not_missed(machines: list[Machine], begin: Begin) -> None:
    start(machines)
    program = begin("""
@ftray.remote(max_retries=0, **at(1))
def puts():
    return [ftray.put(np.ones(LARGE)), ftray.put(5)]

made = numbers.options(max_retries=0, **at(1)).remote()
kept = ftray.get(puts.remote())
ftray.wait([made], fetch_local=False)
print("made", flush=True)
sys.stdin.readline()
print("sums", ftray.get([total.remote(each) for each in (made, kept[0])], timeout=20), flush=True)
print("small", ftray.get(kept[1], timeout=20), flush=True)
""")
    program.read("made")
    assert machines[2].ftray("drain", "machine-2")["ended"]
    machines[1].power_off()
    program.go_on()
    assert program.read("sums") == "[300000.0, 300000.0]"
    assert program.read("small") == "5"
    program.end()


@pytest.mark.slow
@pytest.mark.waits
def test_a_machine_whose_clock_is_wrong(machines: list[Machine]) -> None:
    """An hour ahead: nothing between machines depends on the time of day."""
    machines[1].run("sh", "-c", "mkdir /tmp/ahead && cat > /tmp/ahead/sitecustomize.py <<'E'\n"
                    "import time\nreal = time.time\ntime.time = lambda: real() + 3600.0\nE")  # fmt: skip
    machines[1].environ["PYTHONPATH"] = ":".join(["/tmp/ahead", *filter(None, [os.environ.get("PYTHONPATH")])])
    start(machines)
    for machine in machines[:2]:
        out = machine.python(
            BEGIN
            + """
made = [numbers.options(**at(number)).remote() for number in range(3)]
print(ftray.get([total.options(**at(number)).remote(*made) for number in range(3)], timeout=20))

@ftray.remote
def clock():
    import time
    return time.time()

print(ftray.get(clock.options(**at(1)).remote()) - ftray.get(clock.options(**at(2)).remote()) > 3000)
"""
        )
        assert out.splitlines()[-2:] == [str([900_000.0] * 3), "True"]


def test_machines_end_with_their_test_even_if_that_is_killed() -> None:
    code = """
import sys
from support import machines
with machines.network(1) as (machine,):
    sleeper = machine.start("sleep", "1000")
    print(machine.pid, sleeper.pid, flush=True)
    sys.stdin.read()
"""
    environ = {**os.environ, "PYTHONPATH": str(ROOT / "tests")}
    pipes: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", code], env=environ, **pipes) as test:
        assert test.stdout is not None
        pids = [int(pid) for pid in test.stdout.readline().split()]
        test.kill()
    assert len(pids) == 2
    for pid in pids:
        wait_gone(pid)


# --- what is refused --------------------------------------------------------------------------------------------------


def refused(machine: Machine, *arguments: str, code: int = 1, **environ: str) -> str:
    """What `ftray start` says that does not work."""
    process = machine.start(
        sys.executable, "-m", "ftray.cli", "start", *arguments, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
        env=environ,
    )  # fmt: skip
    out, _ = process.communicate(timeout=60)
    assert process.returncode == code, out
    return out.decode()


def test_who_can_not_join_is_told_why_and_nobody_suffers(machines: list[Machine]) -> None:
    head, other, _ = machines
    start(machines[:1])
    joins = ("--address", f"{head.address}:6380")
    assert "does not accept the token" in refused(other, *joins, FTRAY_TOKEN="ab" * 32)
    said = refused(other, "--address", "no-such-machine:6380", "--wait", "0.5", code=3)
    assert "no head answers (no-such-machine:6380" in said
    assert "at least 0" in refused(other, *joins, "--num-cpus", "-1", code=2)
    said = refused(other, *joins, "--advertise", "no-such-machine", "--wait", "0")
    assert "cannot resolve --advertise no-such-machine" in said
    assert "cannot listen on 192.0.2.7" in refused(other, *joins, "--host", "192.0.2.7")
    assert head.python(BEGIN + "print(ftray.get(where.remote()))").splitlines()[-1] == "machine-1"


def test_nodes_may_be_started_before_their_head(machines: list[Machine]) -> None:
    head, node, _ = machines
    early = node.start(
        sys.executable, "-m", "ftray.cli", "start", "--address", f"{head.address}:6380", "--num-cpus", "1",
        "--host", "0.0.0.0", "--port", "7001", "--advertise", node.address, "--resources", '{"early": 1}',
        stdout=subprocess.DEVNULL, stderr=subprocess.PIPE,
    )  # fmt: skip
    assert early.stderr is not None
    assert "retrying for up to" in early.stderr.readline().decode()
    start(machines[:1])
    _, said = early.communicate(timeout=30)
    assert early.returncode == 0, said
    out = head.python(BEGIN + "print(ftray.get(where.options(resources={'early': 1}).remote()), ftray.nodes()[1])")
    assert out.splitlines()[-1].startswith("machine-2 ") and f"{node.address}:7001" in out
