"""`ftray slurm run` in jobs of a real Slurm."""

from __future__ import annotations

import contextlib
import json
import re
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest
from external.providers.slurm_servers import NODES, Slurm, missing, running_slurm, until

from ftray.operations.admin import certificates

pytestmark = pytest.mark.skipif(bool(missing()), reason=missing())

MIB = 1 << 20
FTRAY = [sys.executable, "-m", "ftray.cli"]
PRELUDE = """
import json, os, pathlib, signal, sys, time
import ftray

def tell(name, value=None):
    pathlib.Path(name + ".part").write_text(json.dumps(value))
    os.rename(name + ".part", name)

def await_file(name):
    while not os.path.exists(name):
        time.sleep(0.05)

def nodes():
    return {node["Labels"].get("ftray.io/slurm-node"): node for node in ftray.nodes() if node["Alive"]}

ftray.init()
"""
DESCRIBE = """
@ftray.remote(num_cpus=0)
def look():
    return os.environ["SLURMD_NODENAME"]

ran_on = [ftray.get(look.options(label_selector={"ftray.io/slurm-node": name}).remote()) for name in nodes() if name]
resources = {name: node["Resources"] for name, node in nodes().items() if name}
tell("seen", {"resources": resources, "ran_on": sorted(ran_on), "environ": dict(os.environ)})
await_file("go")
"""


@pytest.fixture(scope="module")
def servers() -> Iterator[Slurm]:
    with running_slurm() as slurm:
        yield slurm


@pytest.fixture
def slurm(servers: Slurm) -> Iterator[Slurm]:
    yield servers
    servers.cancel_all()
    servers.wait_until_idle()


class Job:
    """A batch job that runs a program under the command."""

    def __init__(
        self, slurm: Slurm, folder: Path, allocation: str, program: str, *options: str, prefix: str = "exec"
    ) -> None:
        self.slurm = slurm
        self.folder = folder
        folder.mkdir(exist_ok=True)
        (folder / "program.py").write_text(PRELUDE + program)
        command = shlex.join([*FTRAY, "slurm", "run", *options, "--", sys.executable, "program.py"])
        self.id = slurm.run(
            "sbatch", "--parsable", f"--chdir={folder}", "--output=output", *allocation.split(),
            f"--wrap={prefix} {command}",
        )  # fmt: skip

    @property
    def output(self) -> str:
        path = self.folder / "output"
        return path.read_text() if path.exists() else ""

    def told(self, name: str) -> Any:
        until(lambda: (self.folder / name).exists() or self.id not in self.slurm.jobs(), name)
        assert (self.folder / name).exists(), self.output
        return json.loads((self.folder / name).read_text())

    def go(self) -> None:
        (self.folder / "go").touch()

    def roots(self) -> list[Path]:
        words = [word for each in self.slurm.processes(self.id) for word in cmdline(each)]
        return [Path(word.partition("=")[2]) for word in words if word.startswith("--session-root=")]

    def exit_code(self) -> int:
        until(lambda: self.id not in self.slurm.jobs(), "the job's end")
        until(lambda: not self.slurm.processes(self.id), "the end of its processes")
        assert "Traceback" not in self.output, self.output
        return int(re.findall(r" ExitCode=(\d+)", self.slurm.run("scontrol", "show", "job", self.id))[0])


def cmdline(process: psutil.Process) -> list[str]:
    try:
        return process.cmdline()
    except psutil.Error:
        return []


def test_a_program_gets_all_of_the_allocation_and_nothing_is_left(slurm: Slurm, tmp_path: Path) -> None:
    allocation = "--nodes=4 --ntasks-per-node=2 --gpus-per-task=1 --mem=1000"
    job = Job(
        slurm, tmp_path, allocation, DESCRIBE + "sys.exit(7)", f"--log-dir={tmp_path}/logs", '--resources={"a": 1}'
    )
    seen = job.told("seen")
    assert seen["ran_on"] == list(NODES[:4])
    for resources in seen["resources"].values():
        assert (resources["CPU"], resources["GPU"], resources["a"]) == (2, 2, 1)
        assert resources["memory"] == pytest.approx(600 * MIB, abs=1)
    assert len(seen["environ"]["FTRAY_ADDRESS"].split(",")) == 3
    token = Path(seen["environ"]["FTRAY_TOKEN_FILE"]).read_text()
    assert token not in str(seen["environ"])
    assert not [each for each in psutil.process_iter() if token in " ".join(cmdline(each))]
    roots = job.roots()
    assert len(set(roots)) == 4 and all(root.is_dir() for root in roots)
    job.go()
    assert job.exit_code() == 7, job.output
    assert token not in job.output
    assert not [root for root in roots if root.exists()]
    assert sorted(path.parent.name for path in tmp_path.glob(f"logs/{job.id}/*/raylet.log")) == list(NODES[:4])


def test_nodes_of_unequal_size_offer_what_each_was_given(slurm: Slurm, tmp_path: Path) -> None:
    job = Job(slurm, tmp_path, "--nodes=2 --ntasks=5 --gpus=3 --mem-per-cpu=500", DESCRIBE)
    resources = job.told("seen")["resources"].values()
    assert sorted(each["GPU"] for each in resources) == [1, 2]
    assert sum(each["CPU"] for each in resources) == 5
    assert all(each["memory"] == pytest.approx(each["CPU"] * 300 * MIB, abs=1) for each in resources)
    job.go()
    assert job.exit_code() == 0


def test_two_jobs_share_a_machine(slurm: Slurm, tmp_path: Path) -> None:
    jobs = [Job(slurm, tmp_path / name, "--nodelist=n1", DESCRIBE, "--interface=lo") for name in "ab"]
    one, other = (job.told("seen") for job in jobs)
    assert "GPU" not in one["resources"]["n1"]
    for name in ("FTRAY_ADDRESS", "FTRAY_TOKEN_FILE", "FTRAY_SESSION_ROOT"):
        assert one["environ"][name] != other["environ"][name]
    for job in jobs:
        job.go()
    assert [job.exit_code() for job in jobs] == [0, 0]


def test_with_tls_and_a_dashboard(slurm: Slurm, tmp_path: Path) -> None:
    certificates.create(str(tmp_path / "tls"))
    show = f"import subprocess; subprocess.run({[*FTRAY, 'dashboard']}, check=True)"
    job = Job(slurm, tmp_path, "--nodes=2", DESCRIBE + show, "--tls-dir=tls", "--dashboard-host=127.0.0.1", "--json")
    assert job.told("seen")["ran_on"] == ["n1", "n2"]
    assert [json.loads(path.read_text())["tls_dir"] for root in job.roots() for path in root.glob("*/node.json")] == [
        str(tmp_path / "tls")
    ] * 2
    job.go()
    assert job.exit_code() == 0, job.output
    assert "https://" in job.output
    assert json.loads(job.output.splitlines()[-1]) == {"ok": True, "exit_code": 0}


def test_under_salloc_on_a_machine_without_a_node(slurm: Slurm, tmp_path: Path) -> None:
    (tmp_path / "program.py").write_text(PRELUDE + DESCRIBE + "print(input()); os.kill(os.getpid(), signal.SIGKILL)")
    (tmp_path / "go").touch()
    done = subprocess.run(
        ["salloc", "--nodes=2", "--exclusive", *FTRAY, "slurm", "run", sys.executable, "-u", "program.py"],
        env=slurm.environ, cwd=tmp_path, input="typed\n", capture_output=True, text=True, check=False,
    )  # fmt: skip
    assert (done.returncode, done.stdout) == (128 + signal.SIGKILL, "typed\n"), done.stderr
    assert [each["CPU"] for each in json.loads((tmp_path / "seen").read_text())["resources"].values()] == [4, 4]
    until(lambda: not slurm.processes(), "the end of its processes")


SURVIVE = """
from ftray.operations.admin.connection import ClusterConnection
from ftray.operations.admin.locating import locate

@ftray.remote(scheduling_strategy="SPREAD")
def square(number):
    await_file("go")
    return number * number

results = [square.remote(number) for number in range(20)]
with ClusterConnection(locate()) as connection:
    connection.kv_put("test", b"key", b"value")
    leader = connection.heads()[0]
tell("started", os.environ["FTRAY_ADDRESS"].split(",").index(leader.removeprefix("tcp:")))
assert ftray.get(results) == [number * number for number in range(20)]

@ftray.remote
class Named:
    def ping(self):
        return "pong"

assert ftray.get(Named.options(name="needs a leader").remote().ping.remote()) == "pong"
"""


def test_the_program_survives_a_failed_machine_and_a_killed_leader(slurm: Slurm, tmp_path: Path) -> None:
    job = Job(slurm, tmp_path, "--nodes=5 --no-kill", SURVIVE)
    leader = NODES[2 + job.told("started")]
    for process in slurm.processes(job.id, leader):
        with contextlib.suppress(psutil.Error):
            if "ftray.operations.slurm.agent" not in " ".join(process.cmdline()):
                process.kill()
    until(lambda: f"lost {leader}" in job.output, "the report of the loss")
    for process in slurm.processes(job.id, "n2"):
        with contextlib.suppress(psutil.Error):
            process.kill()
    slurm.run("scontrol", "update", "NodeName=n2", "State=DOWN", "Reason=test")
    try:
        job.go()
        assert job.exit_code() == 0, job.output
    finally:
        slurm.run("scontrol", "update", "NodeName=n2", "State=RESUME")


SIGNALS = """
got = []
for signum in (signal.SIGUSR1, signal.SIGUSR2, signal.SIGTERM):
    signal.signal(signum, lambda signum, frame: got.append(signum))
tell("started")
for count in (1, 2):
    while len(got) < count:
        time.sleep(0.05)
    tell(f"warned{count}", ftray.get(ftray.remote(lambda: len(nodes())).remote()))
while signal.SIGTERM not in got:
    time.sleep(0.05)
time.sleep(3)  # A second SIGTERM would arrive within a second.
tell("signals", got)
"""


def test_each_signal_reaches_the_program_once(slurm: Slurm, tmp_path: Path) -> None:
    job = Job(slurm, tmp_path, "--nodes=2", SIGNALS)
    job.told("started")
    roots = job.roots()
    slurm.run("scancel", "--batch", "--signal=USR1", job.id)
    assert job.told("warned1") == 2
    slurm.run("scancel", "--signal=USR2", job.id)  # To the steps, like `sbatch --signal` without `B:`.
    assert job.told("warned2") == 2
    slurm.run("scancel", job.id)
    job.exit_code()
    assert job.told("signals") == [signal.SIGUSR1, signal.SIGUSR2, signal.SIGTERM]
    assert len(roots) == 2 and not [root for root in roots if root.exists()]


PREEMPTED = """
got = []
signal.signal(signal.SIGTERM, lambda signum, frame: got.append(signum))

@ftray.remote(num_cpus=1)
class Model:
    def save(self):
        return "saved"

models = [Model.remote() for _ in range(2)]
ftray.get([each.save.remote() for each in models])
tell("started", [float(node["Labels"]["ftray.io/ends-at"]) - time.time() for node in nodes().values()])
while not got:
    time.sleep(0.05)
time.sleep(7)  # A node that drained would be gone by now.
tell("saved", [ftray.get([each.save.remote() for each in models]), len(nodes()), got])
"""


def test_a_preempted_program_is_told_and_keeps_its_cluster_for_the_grace_time(slurm: Slurm, tmp_path: Path) -> None:
    job = Job(slurm, tmp_path, "--partition=scavenger --nodes=2 --time=10", PREEMPTED)
    assert job.told("started") == [pytest.approx(540, abs=60)] * 2
    roots = job.roots()
    slurm.preempt()
    assert job.told("saved") == [["saved", "saved"], 2, [signal.SIGTERM]]
    job.exit_code()
    assert len(roots) == 2 and not [root for root in roots if root.exists()]


def test_the_time_limit_ends_the_program_and_the_cluster(slurm: Slurm, tmp_path: Path) -> None:
    program = (
        "signal.signal(signal.SIGTERM, lambda *_: (tell('ended'), os._exit(0)))\ntell('started')\nawait_file('go')"
    )
    job = Job(slurm, tmp_path, "--nodes=2 --time=10", program)
    job.told("started")
    roots = job.roots()
    slurm.run("scontrol", "update", f"JobId={job.id}", "EndTime=now+1")
    job.exit_code()
    job.told("ended")
    assert "JobState=TIMEOUT" in slurm.run("scontrol", "show", "job", job.id)
    assert len(roots) == 2 and not [root for root in roots if root.exists()]


def test_the_cluster_ends_when_the_command_is_killed(slurm: Slurm, tmp_path: Path) -> None:
    job = Job(slurm, tmp_path, "--nodes=2", "tell('started', os.getppid())\nawait_file('go')", prefix="sleep 600 |")
    command = psutil.Process(job.told("started"))
    roots = job.roots()
    command.kill()
    until(lambda: {each.name() for each in slurm.processes(job.id)} <= {"slurm_script", "sleep"}, "the cluster's end")
    assert len(roots) == 2 and not [root for root in roots if root.exists()]


def test_a_node_that_never_joins_is_named(slurm: Slurm, tmp_path: Path) -> None:
    prolog = tmp_path / "prolog"
    prolog.write_text('#!/bin/sh\n[ "$SLURMD_NODENAME" != n1 ] || sleep 600\n')
    prolog.chmod(0o755)
    job = Job(slurm, tmp_path, "--nodes=2", "tell('started')", "--timeout=20", prefix=f"SLURM_TASK_PROLOG={prolog}")
    assert job.exit_code() == 1
    assert "Error: n1 did not join the cluster within 20 s" in job.output
    assert not (tmp_path / "started").exists()


@pytest.mark.parametrize(
    ("prefix", "option", "error"),
    [
        ("srun", "--heads=1", "srun started this command once for each of 2 tasks"),
        ("", "--heads=3", "--heads 3 needs as many nodes, and the job has 2"),
        ("", "--interface=none0", "--interface none0 has no address here"),
        ("", "--temp-dir=/missing/$SLURMD_NODENAME", "cannot create a folder in /missing/n"),
        ("", "--object-store-memory=1000TB", "cannot start the node on n2: "),
    ],
)
def test_mistakes_end_the_job_with_their_cause(
    slurm: Slurm, tmp_path: Path, prefix: str, option: str, error: str
) -> None:
    job = Job(slurm, tmp_path, "--nodes=2", "", option, prefix=prefix)
    assert job.exit_code() == 1
    assert error in job.output
