"""The whole upgrade from the previous release, as docs/upgrading.md describes it, under traffic.

Each node stands for a machine: commands and programs "on" it use its session root, and the release installed there.
`upgrade_programs.py` has the programs. The nodes' logs are left in the test's temporary folder.
"""

from __future__ import annotations

import json
import re
import shutil
import signal
import subprocess
from collections.abc import Container, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from support.mixed_cluster import MixedCluster, extract, read_line, wait_ready
from support.processes import ROOT, wait_for_text, wait_until
from support.programs import upgrade_programs
from support.programs.upgrade_programs import CALLS_AT_ONCE, KEPT_FOR_EACH, LEDGERS

from ftray.admin.backup_file import MAGIC
from ftray.wire.releases import PREVIOUS

pytestmark = [pytest.mark.slow, pytest.mark.long, pytest.mark.alone, pytest.mark.timeout(900)]

PROGRAMS = upgrade_programs.__file__
HEADS = ("head0", "head1", "head2")
WORKERS = ("worker0", "worker1", "worker2")
DETACHED = {*LEDGERS, "account", "teller", "vault", "idle"}
"""The names of the detached durable actors."""
RECORDED_BY = {
    **{stream: [stream] for stream in (*LEDGERS, "vault")},
    **{stream: ["teller", "account"] for stream in ("forward", "post")},
}
"""For each stream, the detached actors that record its calls."""
ERRORS_ON_A_DEAD_NODE = (
    "LocalRayletDiedError",
    "drained: by ftray drain",
    "WorkerCrashedError",
    "TaskPlacementGroupRemoved",
    "which is not a live member",
)
"""What a driver gets when its drained node leaves. The heads declare the node dead before it exits, so the driver may
first see the cluster end its actors, workers and placement groups, and refuse new ones."""
WAIT_S = 90.0
PROBLEM = re.compile(r"Traceback|\b(ERROR|CRITICAL)\b|Exception ignored|Fatal Python error")


class Operator:
    """Runs nodes, commands and programs on the machines of one cluster."""

    def __init__(self, stack: ExitStack, logs: Path) -> None:
        self.cluster = MixedCluster(stack)
        self.installed: dict[str, Path] = {}
        self.nodes: dict[str, subprocess.Popen[str]] = {}
        self.node_ids: dict[str, str] = {}
        stack.callback(self._save_logs, logs)

    def _save_logs(self, folder: Path) -> None:
        for name, text in self.cluster.logs().items():
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            (folder / name).write_text(text)

    def start(self, release: Path, *machines: str) -> None:
        for machine in machines:
            self.installed[machine] = release
            if machine in HEADS:
                node = self.cluster.start_head(release, HEADS.index(machine), "--dashboard-port", "0")
            else:
                node = self.cluster.start_node(release, machine, "--address", self.cluster.address, "--num-cpus", "2")
            self.nodes[machine] = node
        for machine in machines:
            answer = json.loads(read_line(self.nodes[machine]))
            assert answer["ok"], answer
            self.node_ids[machine] = answer["node_id"]

    def python(self, machine: str, *arguments: str) -> subprocess.Popen[str]:
        return self.cluster.python(self.installed[machine], machine, *arguments)

    def run(self, machine: str, program: str) -> Any:
        process = self.python(machine, PROGRAMS, program)
        output = process.communicate(timeout=WAIT_S)[0]
        assert process.returncode == 0, output
        return json.loads(output)

    def ask(self, machine: str, command: str, *arguments: str | Path) -> dict[str, Any]:
        process = self.python(machine, "-m", "ftray.cli", *command.split(), "--json", *map(str, arguments))
        return json.loads(process.communicate(timeout=WAIT_S)[0])

    def ftray(self, machine: str, command: str, *arguments: str | Path) -> dict[str, Any]:
        answer = self.ask(machine, command, *arguments)
        assert answer["ok"], answer
        return answer

    def roles(self, machine: str) -> dict[str, str]:
        rows = self.ftray(machine, "heads list")["heads"]
        return {HEADS[self.cluster.heads.index(row["endpoint"].removeprefix("tcp:"))]: row["role"] for row in rows}

    def wait_for_job(self, machine: str, name: str) -> dict[str, Any]:
        def has_ended() -> dict[str, Any] | None:
            job = self.ftray(machine, "job status", name)
            return None if job["status"] in ("PENDING", "RUNNING") else job

        return wait_until(has_ended, WAIT_S)

    def drain_with_program(self, machine: str, jobs: int) -> None:
        """Begins to drain a node that has a driver and this many submitted jobs. Returns when the work of others has
        left it, so that a deadline would interrupt none."""

        def has_moved_the_rest() -> bool:
            left = self.ftray("head0", "drain --no-wait", self.node_ids[machine])["left"]
            assert left["programs"] == 1
            return left.get("actors", 0) == jobs and not {"tasks", "placement groups", "actor states"} & left.keys()

        wait_until(has_moved_the_rest, WAIT_S)

    def wait_for_exit(self, machine: str) -> None:
        assert self.nodes[machine].wait(WAIT_S) == 0


class Traffic:
    """A driver that makes calls all the time."""

    def __init__(self, operator: Operator, machine: str, name: str, folder: Path) -> None:
        self.name = name
        self._process = operator.python(machine, PROGRAMS, "traffic", name, str(folder))
        assert release_of(self.check()) == operator.installed[machine]

    def ask(self, line: str = "") -> dict[str, Any]:
        print(line, file=self._process.stdin, flush=True)
        return json.loads(read_line(self._process))

    def check(self, line: str = "") -> dict[str, Any]:
        answer = self.ask(line)
        assert not answer["errors"], "\n".join(f"{name}: {text}" for name, text in answer["errors"].items())
        return answer

    def finish(self) -> dict[str, Any]:
        return json.loads(self._process.communicate(timeout=WAIT_S)[0])


def release_of(answer: dict[str, Any]) -> Path:
    return Path(answer["package"]).parents[1]


def version_of(backup: Path) -> int:
    return backup.read_bytes()[len(MAGIC)]


def lines_of(path: Path) -> list[str]:
    return path.read_text().splitlines()


def check_audit(audit: dict[str, Any], names: set[str], late: Container[str] = ()) -> None:
    """The durable actors are these, they run this release, and each has a whole state without gaps or repetitions.
    Only `late` calls, which may have ended after their driver's job, may have left references that cannot be read."""
    assert (audit["echo"], audit["group"], audit["key"]) == ("text", True, "value")
    assert audit["actors"].keys() == names
    for name, state in audit["actors"].items():
        assert release_of(state) == ROOT, name
        assert state["whole"], name
        assert all(f"{caller} {number}" in late for caller, number in state["lost"]), (name, state["lost"])
        for caller, numbers in state["calls"].items():
            assert numbers == list(range(1, len(numbers) + 1)), (name, caller)


def check_counts(audit: dict[str, Any], driver: str, answered: dict[str, int], unanswered_max: int) -> None:
    for stream, actors in RECORDED_BY.items():
        for actor in actors:
            recorded = len(audit["actors"][actor]["calls"][f"{driver} {stream}"])
            assert 0 <= recorded - answered[stream] <= unanswered_max, (actor, driver, stream)


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


def test_a_cluster_is_upgraded_under_traffic_and_keeps_its_state(stack: ExitStack, tmp_path: Path) -> None:
    code, files, previous = (tmp_path / name for name in ("code", "files", "previous"))
    for folder in (code, files, previous):
        folder.mkdir()
    extract(PREVIOUS, previous)
    shutil.copy(PROGRAMS, code / "programs.py")
    operator = Operator(stack, tmp_path / "logs")

    def submit(name: str, machine: str, *options: str) -> None:
        operator.ftray(
            "head0", "job submit --no-wait", "--submission-id", name, "--working-dir", code, *options,
            "--entrypoint-resources", json.dumps({machine: 1}), "--", "python", "programs.py", name, files,
        )  # fmt: skip

    # Everything is created by the previous release.
    operator.start(previous, *HEADS, *WORKERS)
    assert release_of(operator.run("worker0", "create")) == previous
    submit("serve", "worker0")
    checkpoints = {"env_vars": {"FTRAY_CHECKPOINT_DIR": str(files / "checkpoints")}}
    submit("sample", "worker1", "--max-restarts", "1", "--runtime-env-json", json.dumps(checkpoints))
    old = Traffic(operator, "worker2", "old", files)
    wait_for_text(files / "service", WAIT_S)
    first_sample = json.loads(wait_for_text(files / "samples", WAIT_S))
    assert release_of(first_sample) == previous
    operator.ftray("head0", "heads backup", tmp_path / "before")
    assert version_of(tmp_path / "before") == 2

    # The heads: a follower is drained, then the leader is stopped, and then the third.
    roles = operator.roles("head0")
    first, second, leader = sorted(HEADS, key=lambda head: roles[head])
    for head in (first, leader, second):
        if head == second:
            assert operator.ftray(first, "restart-actor", "idle")["state"] == "ALIVE"
        operator.ftray(head, f"drain {operator.node_ids[head]}" if head == first else "stop")
        operator.wait_for_exit(head)
        old.check()
        operator.start(ROOT, head)
        wait_until(lambda head=head: operator.roles(head)[head] in ("follower", "leader"), WAIT_S)
        old.check()

    # New heads suffice for restarts, and for backups of the actors on the other nodes.
    assert operator.ftray("head0", "restart-actor", "logged")["state"] == "ALIVE"
    assert operator.ftray("head0", "heads backup", tmp_path / "between")["actor_states"] == len(DETACHED)

    # A node whose job ends in time, drained with its own release's command.
    (files / "end-service").touch()
    assert operator.ftray("worker0", "drain", operator.node_ids["worker0"])["not_moved"] == []
    operator.wait_for_exit("worker0")
    assert operator.wait_for_job("head0", "serve")["status"] == "SUCCEEDED"
    old.check()
    operator.start(ROOT, "worker0")
    new = Traffic(operator, "worker0", "new", files)

    # A node whose job does not end. The job resumes on the replacement.
    operator.drain_with_program("worker1", jobs=1)
    drained = operator.ask("head0", "drain --deadline 0", operator.node_ids["worker1"])
    assert drained["not_moved"] == ["a submitted job that has not finished"], drained
    operator.wait_for_exit("worker1")
    old.check()
    operator.start(ROOT, "worker1")
    job = operator.wait_for_job("head0", "sample")
    assert (job["status"], job["restarts"]) == ("SUCCEEDED", 1), job
    second_sample = json.loads(lines_of(files / "samples")[1])
    assert release_of(second_sample) == ROOT and second_sample["values"][:4] == first_sample["values"]
    assert sorted(lines_of(files / "draws")) == list("01234567")
    new.check()

    # The driver's node. Its driver goes on until the deadline, with all actors on new nodes, and then ends with it.
    operator.drain_with_program("worker2", jobs=0)
    old.check("read")
    owned = {f"{driver}-owned{suffix}" for driver in ("old", "new") for suffix in ("", "-logged")}
    check_audit(operator.run("worker0", "audit"), DETACHED | owned)
    old.check()
    assert operator.ask("head0", "drain --deadline 0", operator.node_ids["worker2"])["lost"] == {"programs": 1}
    operator.wait_for_exit("worker2")
    old_end = old.ask()
    assert old_end["errors"].keys() == old_end["answered"].keys()
    for error in old_end["errors"].values():
        assert any(text in error for text in ERRORS_ON_A_DEAD_NODE), error
    old.finish()
    new.check()
    operator.start(ROOT, "worker2")

    # With the new release everywhere, calls between durable actors still take effect once across crashes.
    for name in ("teller", "idle"):
        assert operator.ftray("worker2", "restart-actor", name)["state"] == "ALIVE"
    operator.run("worker2", "crash")
    new.check("read")
    new_end = new.finish()
    assert not new_end["errors"]
    audit = operator.run("worker2", "audit")
    last = old_end["answered"]["vault"]  # The driver may have got its last answers after its node was declared dead.
    check_audit(audit, DETACHED, {f"old vault {last + 1 + index}" for index in range(-CALLS_AT_ONCE, CALLS_AT_ONCE)})
    check_counts(audit, "old", old_end["answered"], CALLS_AT_ONCE)
    check_counts(audit, "new", new_end["answered"], 0)
    assert [audit["actors"][name]["references"] for name in ("idle", "vault")] == [4, 4 + 2 * KEPT_FOR_EACH]
    tasks = lines_of(files / "tasks")
    assert len(tasks) == len(set(tasks))
    assert "the last line\n" in operator.ftray("head0", "job logs", "serve")["logs"]
    backup = operator.ftray("worker2", "heads backup", tmp_path / "after")
    assert (version_of(tmp_path / "after"), backup["actor_states"], backup["warnings"]) == (2, len(DETACHED), [])

    # A new cluster takes the old backup, and then the new one.
    for node in operator.nodes.values():
        node.send_signal(signal.SIGINT)
    for machine in operator.nodes:
        operator.wait_for_exit(machine)
    fresh = Operator(stack, tmp_path / "logs-fresh")
    fresh.installed["head"] = ROOT
    wait_ready(fresh.cluster.start_only_head(ROOT))
    wait_ready(fresh.cluster.start_node(ROOT, "worker1", "--address", fresh.cluster.heads[0], "--num-cpus", "2"))
    restored = fresh.ftray("head", "heads restore", tmp_path / "before")
    assert {row["name"] for row in restored["started"]} >= {"echo", "group", *DETACHED}
    assert fresh.run("head", "audit")["actors"].keys() == DETACHED
    assert fresh.wait_for_job("head", "serve")["status"] == "FAILED"
    assert fresh.wait_for_job("head", "sample")["status"] == "SUCCEEDED"
    assert json.loads(lines_of(files / "samples")[2]) == second_sample and len(lines_of(files / "draws")) == 8
    for name in sorted(DETACHED):
        fresh.ftray("head", "kill-actor", name)
    restored = fresh.ftray("head", "heads restore", tmp_path / "after")
    assert {row["name"] for row in restored["started"]} == DETACHED
    assert fresh.run("head", "audit") == audit

    logs = {**operator.cluster.logs(), **fresh.cluster.logs()}
    assert sum(name.endswith("/raylet.log") for name in logs) == 2 * len(HEADS + WORKERS) + 2
    assert {name: text[found.start() :][:2000] for name, text in logs.items() if (found := PROBLEM.search(text))} == {}
