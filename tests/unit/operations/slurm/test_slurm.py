"""What ftray asks of Slurm, and how it reads the answers. tests/external/providers has the tests with a real Slurm."""

from __future__ import annotations

import json
import shlex
import threading
from pathlib import Path
from typing import Any

import msgspec
import pytest
from click.testing import CliRunner

from ftray.autoscaler.provider import ClusterAccess, Failure, Launch, MachineState, ProviderError
from ftray.autoscaler.providers import slurm_jobs
from ftray.autoscaler.providers.slurm import create
from ftray.autoscaler.providers.slurm_jobs import Job, NodeOptions, Options
from ftray.autoscaler.spec import NodeType
from ftray.base.wire.domains import ENDS_LABEL, MARKET_LABEL, SPOT
from ftray.cli import main
from ftray.operations.slurm import allocation, launched
from ftray.operations.slurm.allocation import AllocationError, Share
from ftray.raylet.memory.logic.victims import MIB

ACCESS = ClusterAccess(name="a b|c\n", cluster_id="ab12", token="5ec7e7")


def details(*lines: str, job: int = 7) -> str:
    return f"JobId={job} JobName=x\n   NumNodes=2 NumCPUs=5\n" + "".join(f"     {line}\n" for line in lines) + "\n"


# --- the allocation ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("hostlist", "hosts"),
    [("a", "a"), ("n[08-10,12],gpu-3", "n08 n09 n10 n12 gpu-3"), ("r[1-2]n[9-10]x", "r1n9x r1n10x r2n9x r2n10x")],
)
def test_host_lists(hostlist: str, hosts: str) -> None:
    assert allocation.expand_hosts(hostlist) == hosts.split()


@pytest.mark.parametrize(
    ("gres", "gpus"),
    [
        ("", ()),
        ("gpu:2(IDX:0-1)", (("gpu", 2),)),
        ("gpu(IDX:0,2-3)", (("gpu", 3),)),
        ("gpu(CNT:4)", (("gpu", 4),)),
        ("gpu:0(IDX:)", ()),
        ("gpu:2080:1(IDX:1)", (("gpu:2080", 1),)),
        ("nic:1(IDX:0),gpu:a100:2(IDX:0,3),gpu:1g.5gb:1(IDX:4),gpumem:9", (("gpu:a100", 2), ("gpu:1g.5gb", 1))),
    ],
)
def test_the_gpus_of_a_node(gres: str, gpus: tuple[tuple[str, int], ...]) -> None:
    text = details(f"Nodes=a CPU_IDs=0-1,4 Mem=10 GRES={gres}")
    assert allocation.shares_of("7", text) == [Share("a", 10 * MIB, gpus)]


def test_other_tasks_of_a_job_array_are_not_part_of_the_job() -> None:
    text = details("Nodes=a CPU_IDs=0 Mem=0 GRES=", job=71) + details("Nodes=b[1-2] CPU_IDs=0 Mem=0 GRES=")
    assert [share.node for share in allocation.shares_of("7", text)] == ["b1", "b2"]
    with pytest.raises(AllocationError, match="lists no nodes"):
        allocation.shares_of("8", text)


@pytest.mark.parametrize(("end", "labels"), [("1800000000", {ENDS_LABEL: "1800000000"}), ("Unknown", {}), ("1-2", {})])
def test_the_end_of_a_job_is_a_label(end: str, labels: dict[str, str]) -> None:
    text = details("StartTime=1 EndTime=5", job=71) + details(f"StartTime=1 EndTime={end} Deadline=N/A")
    assert allocation.end_labels(allocation.end_of_job("7", text)) == labels


@pytest.mark.parametrize(
    ("mode", "spot"), [("OFF", False), ("GANG,SUSPEND", False), ("CANCEL", True), ("REQUEUE", True)]
)
def test_a_partition_whose_jobs_are_preempted_has_spot_nodes(mode: str, spot: bool) -> None:
    text = f"PartitionName=low\n   OverTimeLimit=NONE PreemptMode={mode}\n   State=UP\n"
    assert allocation.market_labels(text) == ({MARKET_LABEL: SPOT} if spot else {})


def test_heads_are_not_on_the_programs_node_if_there_are_enough_others() -> None:
    assert [allocation.heads_among("abcd"[:count], None) for count in (1, 2, 3, 4)] == [
        ["a"], ["b"], ["a", "b", "c"], ["b", "c", "d"],
    ]  # fmt: skip


def test_one_step_for_each_number_of_gpus() -> None:
    two = (("gpu:a100", 2),)
    (same,) = allocation.srun_commands("7", [Share("a", 0, two), Share("b", 0, two)])
    assert {"--nodes=2", "--gres=gpu:a100:2", "--no-kill"} <= set(same)
    first, second = allocation.srun_commands("7", [Share("a", 0, two), Share("b", 0), Share("c", 0, two)])
    assert {"--nodelist=a,c", "--gpus=4"} <= set(first) and {"--nodelist=b", "--gres=none"} <= set(second)


@pytest.mark.parametrize(
    ("environ", "mib"),
    [
        ({}, 0),
        ({"SLURM_MEM_PER_NODE": "7"}, 7),
        ({"SLURM_MEM_PER_CPU": "7", "SLURM_CPUS_ON_NODE": "2"}, 14),
        ({"SLURM_MEM_PER_GPU": "7", "SLURM_GPUS_ON_NODE": "3", "SLURM_MEM_PER_NODE": "x"}, 21),
    ],
)
def test_the_memory_of_a_job(environ: dict[str, str], mib: int) -> None:
    assert allocation.memory_of_job(environ) == mib * MIB


def test_under_srun_only_the_task_with_a_terminal_may_start_a_cluster() -> None:
    environ = {"SLURM_JOB_ID": "7", "SLURM_STEP_NUM_TASKS": "4", "SLURM_PTY_PORT": "9"}
    assert allocation.job_id({**environ, "SLURM_PROCID": "0"}) == "7"
    with pytest.raises(AllocationError, match="once for each of 4 tasks"):
        allocation.job_id({**environ, "SLURM_PROCID": "1"})


@pytest.mark.parametrize(
    ("job", "tasks", "code", "error"),
    [(None, None, 1, "not inside a Slurm allocation"), ("7", "4", 1, "without srun"), ("7", "1", 127, "not an exec")],
)
def test_the_command_refuses_before_it_asks_slurm(job: str | None, tasks: str | None, code: int, error: str) -> None:
    environ = {"SLURM_JOB_ID": job, "SLURM_STEP_NUM_TASKS": tasks, "SLURM_PTY_PORT": None}
    result = CliRunner().invoke(main, ["slurm", "run", "--json", "--", "/missing/program"], env=environ)
    assert result.exit_code == code and error in json.loads(result.stdout)["error"]


# --- the provider -----------------------------------------------------------------------------------------------------


def request(node_type: NodeType, **options: Any) -> list[str]:
    settings = slurm_jobs.settings_of(msgspec.convert(options, Options), node_type)
    return slurm_jobs.sbatch_command("name", node_type, settings, "/logs/100%", "/home")


def test_a_node_types_settings_replace_the_clusters() -> None:
    own = {"partition": "gpu", "gpu_type": "a100", "sbatch_options": ["--exclusive"]}
    node_type = NodeType(name="t", resources={"CPU": 2.5, "GPU": 1, "memory": 600 * MIB}, options=own)
    command = request(node_type, partition="cpu", qos="low", time_limit=4, sbatch_options=["--nice=5"])
    assert {
        "--partition=gpu", "--qos=low", "--cpus-per-task=3", "--gres=gpu:a100:1", "--mem=1000M", "--nice=5",
        "--exclusive", "--time=4", "--signal=B:USR1@60", "--output=/logs/100%%/ftray-%j.log",
    } <= set(command)  # fmt: skip
    assert "--partition=cpu" not in command
    assert "--mem=1000M" not in request(node_type, sbatch_options=["--mem-per-cpu=1G"])


@pytest.mark.parametrize(
    ("text", "seconds"),
    [(5, 300), ("5:30", 330), ("1:00:30", 3630), ("1-2", 93_600), ("0-1:30", 5400), ("0", None), ("infinite", None)],
)
def test_time_limits(text: str | int, seconds: int | None) -> None:
    assert slurm_jobs.seconds_of(text) == seconds


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ({"time_limit": "2h"}, "write time_limit as .* not '2h'"),
        ({"sbatch_options": ["script.sh"]}, "as --name or --name=value"),
        ({"sbatch_options": ["-J", "x"]}, "as --name or --name=value"),
        ({"sbatch_options": ["--job=x"]}, "the autoscaler controls --job"),
        ({"sbatch_options": ["--time=5"]}, "set time_limit"),
    ],
)
def test_settings_that_would_lose_the_job_are_refused(options: dict[str, Any], error: str) -> None:
    with pytest.raises(msgspec.ValidationError, match=error):
        msgspec.convert(options, NodeOptions)


def test_arguments_stay_words_in_the_script() -> None:
    arguments = ("start", '--labels={"a": "it\'s $(x)\n#SBATCH `y`"}')
    launch = Launch(launch_id="01", node_type=NodeType(name="t", resources={}), arguments=arguments)
    script = slurm_jobs.batch_script(["/my python"], launch, NodeOptions(setup_commands=("module load x",)), "/logs")
    before, _, command = script.partition("exec ")
    assert before.split("\n")[:3] == ["#!/bin/bash", "set -e", "module load x"]
    assert shlex.split(command) == ["/my python", "120", "/logs", *arguments]


def test_the_heads_own_job_does_not_shape_the_nodes() -> None:
    kept = {"PATH": "/bin", "SLURM_CONF": "/c"}
    names = (
        "SLURM_JOB_ID",
        "SBATCH_GRES",
        "SCANCEL_STATE",
        "CUDA_VISIBLE_DEVICES",
        "FTRAY_SESSION_ROOT",
        "FTRAY_TOKEN",
    )
    assert slurm_jobs.clean_environment(kept | dict.fromkeys(names, "1")) == kept


def test_a_listing_has_only_this_clusters_jobs() -> None:
    name = slurm_jobs.job_name(ACCESS, "0f")
    lines = [
        f"{name}|5|PENDING|ReqNodeNotAvail, UnavailableNodes:n[1-2]",
        f"my {name}|6|RUNNING|None",
        "wrap|7|RUNNING|",
    ]
    (job,) = slurm_jobs.parse_jobs("\n".join([*lines, lines[0].replace("ab12", "ab123")]), ACCESS)
    assert (job.launch_id, job.machine_state) == ("0f", MachineState.PENDING)
    assert job.explanation == "Slurm job 5 is pending: ReqNodeNotAvail, UnavailableNodes:n[1-2]"


@pytest.mark.parametrize(
    ("listed", "queued"),
    [("PENDING|Priority", True), ("PENDING|JobHeldAdmin", False), ("PENDING|launch failed requeued held", False)],
)
def test_a_held_job_is_in_no_queue(listed: str, queued: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    line = f"{slurm_jobs.job_name(ACCESS, '0f')}|5|{listed}"
    monkeypatch.setattr("ftray.autoscaler.providers.slurm.call", lambda *arguments: line)
    (machine,) = create(Options(), ACCESS).machines()
    assert (machine.state, machine.queued) == (MachineState.PENDING, queued)


def test_a_node_types_labels_win_over_those_of_its_job() -> None:
    arguments = launched.with_labels(["start", '--labels={"a": "type"}'], {"a": "job", "b": "job"})
    assert arguments[-1] == '--labels={"a": "type", "b": "job"}'


def test_a_signal_to_the_jobs_steps_is_the_notice_of_a_preemption(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The stand-in signals the step at the moment when that begins to wait.
    script = 'for last; do :; done; exec /bin/sh -c "${last%read line*} kill -TERM \\$\\$; read line"'
    (tmp_path / "srun").write_text(f"#!/bin/sh\n{script}\n")
    (tmp_path / "srun").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    told = threading.Event()
    with launched.watching_for_preemption("7", told.set):
        assert told.wait(20)


def test_a_job_without_srun_still_has_its_node(monkeypatch: pytest.MonkeyPatch, capsys: Any) -> None:
    monkeypatch.setenv("PATH", "/missing")
    with launched.watching_for_preemption("7", pytest.fail):
        assert "gets no notice of a preemption" in capsys.readouterr().out


def test_of_duplicates_the_running_job_stays() -> None:
    ended, pending, running = (Job("0f", str(n), state, "") for n, state in enumerate(("FAILED", "PENDING", "RUNNING")))
    assert slurm_jobs.one_for_each_launch([ended, pending, running]) == ({"0f": running}, [pending, ended])


@pytest.mark.parametrize(
    ("message", "failure"),
    [
        ("Job violates accounting/QOS policy (job submit limit, user's size and/or time limits)", Failure.QUOTA),
        ("AssocMaxSubmitJobLimit", Failure.QUOTA),
        ("Resource temporarily unavailable", Failure.RATE_LIMIT),
        ("Unable to contact slurm controller (connect failure)", Failure.UNAVAILABLE),
        ("Socket timed out on send/recv operation", Failure.UNAVAILABLE),
        ("Zero Bytes were transmitted or received", Failure.UNAVAILABLE),
        ("Invalid account or account/partition combination specified", Failure.REJECTED),
    ],
)
def test_kinds_of_failure(message: str, failure: Failure) -> None:
    error = slurm_jobs.error_of(f"sbatch: error: Batch job submission failed: {message}")
    assert error.failure is failure and message in str(error)


def test_a_machine_without_slurm(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "/missing")
    with pytest.raises(ProviderError, match="cannot run squeue.*PATH") as raised:
        create(Options(), ACCESS).machines()
    assert raised.value.failure is Failure.REJECTED
