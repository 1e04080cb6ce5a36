"""What a Slurm job was given, and the `srun` commands that use all of it.

Role: pure. The source is `scontrol show job --details`, since the environment describes only one node of the job.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from ftray.base.wire.domains import ENDS_LABEL, MARKET_LABEL, SPOT
from ftray.exceptions import FtrayError
from ftray.raylet.memory.logic.victims import HEAP_SHARE, MIB, STORE_BYTES_MIN, STORE_SHARE

EPOCH_TIMES = {"SLURM_TIME_FORMAT": "%s"}
_DETAIL = re.compile(r"^ +Nodes=(\S+) CPU_IDs=\S* Mem=(\d+) GRES(?:_IDX)?=(\S*)", re.MULTILINE)
_GPUS = re.compile(r"(?:^|,)(gpu(?::[^:,(]+)??)(?::(\d+))?(?:\((?:IDX:([\d,-]+)|CNT:(\d+))[^)]*\))?(?=,|$)")
_STEP_SETTINGS = (
    "SRUN_", "SLURM_NTASKS", "SLURM_NPROCS", "SLURM_CPUS_PER_", "SLURM_CPU_BIND", "SLURM_MEM_", "SLURM_GPU",
    "SLURM_GRES", "SLURM_TRES_", "SLURM_DISTRIBUTION", "SLURM_HINT", "SLURM_EXACT", "SLURM_EXCLUSIVE", "SLURM_LABELIO",
    "SLURM_STD", "SLURM_UNBUFFEREDIO", "SLURM_PTY_",
)  # fmt: skip
"""Prefixes of the variables from which `srun` would take the layout of the job's own tasks."""
_STEP_OPTIONS = (
    "--ntasks-per-node=1", "--whole", "--mem=0", "--cpu-bind=none",  # All that the job has on each node,
    "--overlap",  # which the program's own steps may use too.
    "--no-kill", "--kill-on-bad-exit=0", "--wait=0",  # The other nodes outlive a lost one.
    "--job-name=ftray", "--mpi=none", "--export=ALL", "--input=all", "--quiet",
)  # fmt: skip


class AllocationError(FtrayError):
    """The command does not run once in an allocation, or the allocation cannot be understood."""


class Share(NamedTuple):
    """What the job has on one node."""

    node: str
    memory_bytes: int
    """0 if Slurm does not allocate memory."""
    gpus: tuple[tuple[str, int], ...] = ()
    """Counts by generic resource: `gpu`, or `gpu:TYPE`."""


def job_id(environ: Mapping[str, str]) -> str:
    """The enclosing job. Raises AllocationError."""
    job = environ.get("SLURM_JOB_ID", "")
    if not job.isdecimal():
        raise AllocationError(
            "not inside a Slurm allocation (SLURM_JOB_ID is not set): put this command into a script for sbatch, or "
            "run `salloc --nodes=3 ftray slurm run ...`"
        )
    tasks = environ.get("SLURM_STEP_NUM_TASKS", "1")
    has_terminal = "SLURM_PTY_PORT" in environ and environ.get("SLURM_PROCID") == "0"  # As in `srun --pty bash`.
    if tasks != "1" and not has_terminal:
        raise AllocationError(
            f"srun started this command once for each of {tasks} tasks, and each would start a cluster: run it "
            "without srun, since it starts the nodes itself"
        )
    return job


def shares_of(job: str, details: str) -> list[Share]:
    """The job's nodes in Slurm's order, from `scontrol show job --details`. Raises AllocationError."""
    shares = [
        Share(node, int(memory) * MIB, _gpus(gres))
        for nodes, memory, gres in _DETAIL.findall(_record(job, details))
        for node in expand_hosts(nodes)
    ]
    if not shares:
        raise AllocationError("`scontrol show job --details` lists no nodes for this job: check that it still runs")
    return shares


def details_command(job: str) -> list[str]:
    """The command that shows a job's details. Run it with `EPOCH_TIMES` in its environment."""
    return ["scontrol", "show", "job", "--details", job]


def end_of_job(job: str, details: str) -> int:
    """When Slurm ends the job, in seconds since the epoch; 0 without a limit. A preemption moves it forward."""
    found = re.search(r"\sEndTime=([0-9]{1,12})(?!\S)", _record(job, details))
    return int(found[1]) if found else 0


def end_labels(end_s: int) -> dict[str, str]:
    return {ENDS_LABEL: str(end_s)} if end_s else {}


def market_labels(partition: str) -> dict[str, str]:
    """The market label for a partition, from the output of `scontrol show partition`. A job that is only suspended
    keeps its node."""
    return {MARKET_LABEL: SPOT} if re.search(r"\sPreemptMode=\S*(CANCEL|REQUEUE)", partition) else {}


def _record(job: str, details: str) -> str:
    """The id of a job array or a heterogeneous job selects the records of all its parts."""
    return next((each for each in re.split(r"(?m)^(?=JobId=)", details) if each.startswith(f"JobId={job} ")), "")


def _gpus(gres: str) -> tuple[tuple[str, int], ...]:
    counts = (
        (name, int(count or unlisted or 0) or (len(_numbers(indexes)) if indexes else 0))
        for name, count, indexes, unlisted in _GPUS.findall(gres)
    )
    return tuple((name, count) for name, count in counts if count)


def _numbers(ranges: str) -> list[str]:
    """`08-10,12` is 08, 09, 10 and 12."""
    numbers: list[str] = []
    for part in ranges.split(","):
        first, _, last = part.partition("-")
        numbers += (str(number).zfill(len(first)) for number in range(int(first), int(last or first) + 1))
    return numbers


def expand_hosts(hostlist: str) -> list[str]:
    """`a[1-2],b` is a1, a2 and b."""
    hosts = []
    for pattern in re.findall(r"(?:[^,\[]|\[[^\]]*\])+", hostlist):
        names = [""]
        for index, part in enumerate(re.split(r"[\[\]]", pattern)):
            names = [name + end for name in names for end in (_numbers(part) if index % 2 else [part])]
        hosts += names
    return hosts


def heads_among(nodes: Sequence[str], count: int | None) -> list[str]:
    """The last nodes, since the program runs on the first. Raises AllocationError."""
    count = count or (3 if len(nodes) >= 3 else 1)
    if count > len(nodes):
        raise AllocationError(f"--heads {count} needs as many nodes, and the job has {len(nodes)}")
    return list(nodes[-count:])


def srun_commands(job: str, shares: Sequence[Share]) -> list[list[str]]:
    """Commands for job steps with one task on each node. A step gets the same GPUs on all its nodes, so nodes with
    other GPUs need a step of their own."""
    groups: dict[tuple[tuple[str, int], ...], list[str]] = {}
    for share in shares:
        groups.setdefault(share.gpus, []).append(share.node)
    commands = []
    for gpus, nodes in groups.items():
        if len(groups) == 1:
            own = [f"--gres={','.join(f'{name}:{count}' for name, count in gpus)}"] if gpus else []
        else:  # Slurm refuses a count for each node that exceeds the job's average.
            total = len(nodes) * sum(count for _, count in gpus)
            own = [f"--nodelist={','.join(nodes)}", f"--gpus={total}" if total else "--gres=none"]
        commands.append(
            ["srun", f"--jobid={job}", f"--nodes={len(nodes)}", f"--ntasks={len(nodes)}", *own, *_STEP_OPTIONS]
        )
    return commands


def step_environment(environ: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in environ.items() if not name.startswith(_STEP_SETTINGS)}


def memory_of_job(environ: Mapping[str, str]) -> int:
    """The bytes of a job with one node; 0 if Slurm does not say."""

    def number(name: str) -> int:
        text = environ.get(name, "")
        return int(text) if text.isdecimal() else 0

    per_cpu = number("SLURM_MEM_PER_CPU") * number("SLURM_CPUS_ON_NODE")
    return MIB * (number("SLURM_MEM_PER_NODE") or per_cpu or number("SLURM_MEM_PER_GPU") * number("SLURM_GPUS_ON_NODE"))


def memory_options(memory_bytes: int) -> list[str]:
    """The options of `ftray start` that divide an allocation as a node divides a machine."""
    if not memory_bytes:
        return []
    store_bytes = max(int(memory_bytes * STORE_SHARE), STORE_BYTES_MIN)
    return [f"--memory={int(memory_bytes * HEAP_SHARE)}", f"--object-store-memory={store_bytes}"]
