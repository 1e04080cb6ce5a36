"""The Slurm provider's settings, its requests to Slurm, and the meaning of the answers.

Role: pure.
"""

from __future__ import annotations

import math
import re
import shlex
from collections.abc import Iterable, Mapping, Sequence
from typing import Annotated, NamedTuple

import msgspec

from ftray.autoscaler.provider import ClusterAccess, Failure, Launch, MachineState, ProviderError
from ftray.autoscaler.spec import FilePath, NodeType
from ftray.raylet.memory.logic.victims import HEAP_SHARE, MIB, STORE_BYTES_MIN, STORE_SHARE

LOG_NAME = "ftray-%j.log"
DRAIN_S = 120
_TIME = re.compile(r"(?:(\d{1,5})-)?(\d{1,9})(?::(\d{1,9}))?(?::(\d{1,9}))?", re.ASCII)
_RESERVED = (
    "job-name", "dependency", "export", "export-file", "signal", "nodes", "ntasks", "array", "wrap", "wait", "clusters",
    "output", "requeue", "test-only", "time", "uid", "help", "usage", "version", "quiet",
)  # fmt: skip
"""Options of sbatch that the provider sets, or that would hide the job from it."""

Text = Annotated[str, msgspec.Meta(pattern=r"\A[^\x00]*\Z")]


class NodeOptions(msgspec.Struct, kw_only=True, frozen=True, forbid_unknown_fields=True):
    """A node type's settings. They replace the cluster's, but lists are appended."""

    partition: Text | None = None
    account: Text | None = None
    qos: Text | None = None
    constraint: Text | None = None
    gpu_type: Text | None = None
    time_limit: str | int | None = None
    """The time limit of a job, as for `sbatch --time`. The default is the partition's limit."""
    drain_s: Annotated[int, msgspec.Meta(ge=1, le=65_535)] | None = None
    """How long before the time limit the node starts to drain."""
    sbatch_options: tuple[Text, ...] = ()
    setup_commands: tuple[Text, ...] = ()
    """Lines of bash that run before the node."""
    python: Text | None = None
    """The Python that runs the node. The default is the head's interpreter."""

    def __post_init__(self) -> None:
        if self.time_limit is not None:
            seconds_of(self.time_limit)
        for option in self.sbatch_options:
            if not (match := re.fullmatch(r"--([a-z][a-z0-9-]*)(=.*)?", option, re.DOTALL)):
                raise ValueError(f"write each of sbatch_options as --name or --name=value, not {option!r}")
            if any(name.startswith(match[1]) for name in _RESERVED):  # sbatch accepts abbreviations.
                hint = "set time_limit" if "time".startswith(match[1]) else "leave it out"
                raise ValueError(f"the autoscaler controls --{match[1]} in sbatch_options: {hint}")


class Options(NodeOptions, kw_only=True, frozen=True, forbid_unknown_fields=True):
    """The cluster's settings, with the defaults for all node types."""

    log_dir: FilePath = "~/.ftray/slurm"
    working_dir: FilePath = "~"
    tls_dir: FilePath | None = None
    """The nodes' certificates. By default the head's path."""
    poll_interval_s: Annotated[float, msgspec.Meta(ge=0, le=600)] = 10.0
    command_timeout_s: Annotated[float, msgspec.Meta(gt=0, le=600)] = 30.0


def seconds_of(time_limit: str | int) -> int | None:
    """A time in any of sbatch's forms; None for no limit. Raises ValueError."""
    text = str(time_limit)
    if text.upper() in ("INFINITE", "UNLIMITED"):
        return None
    if not (match := _TIME.fullmatch(text)):
        raise ValueError(f"write time_limit as minutes, HOURS:MINUTES:SECONDS or DAYS-HOURS, not {text!r}")
    days, first, second, third = (int(each or 0) for each in match.groups())
    if match[1] or match[4]:
        return ((days * 24 + first) * 60 + second) * 60 + third or None
    return first * 60 + second or None


def settings_of(options: Options, node_type: NodeType) -> NodeOptions:
    """Raises msgspec.ValidationError."""
    own = msgspec.convert(node_type.options, NodeOptions)
    merged = {}
    for name in NodeOptions.__struct_fields__:
        general = getattr(options, name)
        special = getattr(own, name)
        merged[name] = general + special if isinstance(special, tuple) else general if special is None else special
    return NodeOptions(**merged)


def clean_environment(environ: Mapping[str, str]) -> dict[str, str]:
    """The head's environment without what describes its own job, machine or cluster, or changes Slurm's commands."""
    prefixes = ("SLURM_", "SLURMD_", "SBATCH_", "SRUN_", "SALLOC_", "SQUEUE_", "SCANCEL_", "PMI_", "PMIX_")
    kept = ("SLURM_CONF", "SLURM_CONF_SERVER", "SLURM_JWT")
    names = (
        "FTRAY_TOKEN",
        "FTRAY_ADDRESS",
        "FTRAY_SESSION_ROOT",
        "FTRAY_TLS_DIR",
        "TMPDIR",
        "HOSTNAME",
        "NOTIFY_SOCKET",
        "CUDA_VISIBLE_DEVICES",
        "HIP_VISIBLE_DEVICES",
        "ROCR_VISIBLE_DEVICES",
        "GPU_DEVICE_ORDINAL",
    )
    return {
        name: value
        for name, value in environ.items()
        if name in kept or not (name.startswith(prefixes) or name in names)
    }


# --- requests ---------------------------------------------------------------------------------------------------------


def job_name(access: ClusterAccess, launch_id: str) -> str:
    """The tags are not in the comment, which some sites overwrite."""
    return f"ftray-{re.sub(r'[^A-Za-z0-9_-]', '_', access.name)[:40]}.{access.cluster_id}.{launch_id}"


def _notice_s(settings: NodeOptions) -> int:
    """How long before its time limit a node starts to drain. That is at most a quarter of the job's life, so that a
    short job is of use."""
    limit_s = None if settings.time_limit is None else seconds_of(settings.time_limit)
    wanted_s = settings.drain_s or DRAIN_S
    return wanted_s if limit_s is None else max(1, min(wanted_s, limit_s // 4))


def _memory(node_type: NodeType) -> tuple[int, int] | None:
    """The bytes for tasks and for the store, in a node's usual proportion; None if the type sets neither."""
    tasks = int(node_type.resources.get("memory", 0))
    store = node_type.object_store_bytes or 0
    if not tasks and not store:
        return None
    ratio = STORE_SHARE / HEAP_SHARE
    return tasks or round(store / ratio), store or max(round(tasks * ratio), STORE_BYTES_MIN)


def sbatch_command(name: str, node_type: NodeType, settings: NodeOptions, log_dir: str, directory: str) -> list[str]:
    command = ["sbatch", f"--cpus-per-task={max(1, math.ceil(node_type.resources.get('CPU', 0)))}"]
    if gpus := math.ceil(node_type.resources.get("GPU", 0)):
        command.append(f"--gres=gpu:{settings.gpu_type}:{gpus}" if settings.gpu_type else f"--gres=gpu:{gpus}")
    memory = _memory(node_type)
    if memory and not any(option.startswith(("--mem=", "--mem-per-")) for option in settings.sbatch_options):
        command.append(f"--mem={math.ceil(round(sum(memory) / (HEAP_SHARE + STORE_SHARE)) / MIB)}M")
    chosen = {
        "partition": settings.partition,
        "account": settings.account,
        "qos": settings.qos,
        "constraint": settings.constraint,
        "time": settings.time_limit,
    }
    return [
        *command,
        *(f"--{option}={value}" for option, value in chosen.items() if value is not None),
        f"--chdir={directory}",
        *settings.sbatch_options,
        "--nodes=1",
        "--ntasks=1",
        f"--job-name={name}",
        "--dependency=singleton",
        "--no-requeue",
        "--export=ALL",
        f"--signal=B:USR1@{_notice_s(settings)}",
        f"--output={log_dir.replace('%', '%%')}/{LOG_NAME}",
        "--parsable",
    ]


def batch_script(python: Sequence[str], launch: Launch, settings: NodeOptions, log_dir: str) -> str:
    """The first command also ends the part in which sbatch reads `#SBATCH` lines."""
    arguments = list(launch.arguments)
    if memory := _memory(launch.node_type):
        arguments[1:1] = [f"--memory={memory[0]}", f"--object-store-memory={memory[1]}"]
    command = shlex.join([*python, str(_notice_s(settings)), log_dir, *arguments])
    return "\n".join(["#!/bin/bash", "set -e", *settings.setup_commands, "", f"exec {command}", ""])


def squeue_command(uid: int) -> list[str]:
    return ["squeue", f"--user={uid}", "--all", "--states=all", "--noheader", "--format=%j|%A|%T|%r"]


# --- answers ----------------------------------------------------------------------------------------------------------

_ENDS = {
    "COMPLETED": "ended",
    "CANCELLED": "was cancelled",
    "FAILED": "failed",
    "TIMEOUT": "reached its time limit",
    "DEADLINE": "missed its deadline",
    "NODE_FAIL": "lost its machine",
    "BOOT_FAIL": "got a machine that did not boot",
    "PREEMPTED": "was preempted",
    "OUT_OF_MEMORY": "ran out of memory",
    "REVOKED": "was revoked",
    "SPECIAL_EXIT": "exited and is held",
}
_RUNNING = ("RUNNING", "COMPLETING", "SUSPENDED", "STOPPED", "SIGNALING", "RESIZING", "STAGE_OUT")
_HELD_STATES = ("REQUEUE_HOLD", "RESV_DEL_HOLD", "SPECIAL_EXIT")
_HELD = re.compile(r"JobHeld|JobHold|[ _]held|DependencyNeverSatisfied|BadConstraints")
"""Reasons such as `JobHeldAdmin` and `launch failed requeued held`."""
_WAITS = {
    "Resources": "no machine is free",
    "Priority": "other jobs come first",
    "PartitionDown": "the partition is down",
    "PartitionTimeLimit": "time_limit exceeds the partition's",
}


class Job(NamedTuple):
    launch_id: str
    job_id: str
    state: str
    reason: str

    @property
    def machine_state(self) -> MachineState:
        if self.state in _ENDS:
            return MachineState.ENDED
        return MachineState.RUNNING if self.state in _RUNNING else MachineState.PENDING

    @property
    def is_held(self) -> bool:
        """Whether the job stays in the queue until someone releases or cancels it."""
        return self.state in _HELD_STATES or (self.state == "PENDING" and _HELD.search(self.reason) is not None)

    @property
    def is_gone(self) -> bool:
        """Whether the job ended on request. Slurm's record of it cannot be removed, so it is hidden."""
        return self.state in ("CANCELLED", "COMPLETED")

    @property
    def explanation(self) -> str:
        if self.state == "RUNNING":
            return ""
        text = f"Slurm job {self.job_id} {_ENDS.get(self.state, f'is {self.state.lower()}')}"
        if self.machine_state is not MachineState.PENDING or self.reason in ("", "None"):
            return text
        return f"{text}: {_WAITS[self.reason]} ({self.reason})" if self.reason in _WAITS else f"{text}: {self.reason}"


def parse_jobs(output: str, access: ClusterAccess) -> list[Job]:
    """This cluster's jobs in the output of `squeue_command`."""
    line = rf"^ftray-[\w-]*\.{re.escape(access.cluster_id)}\.([0-9a-f]+)\|(\d+)\|([A-Z_]+)\|(.*)$"
    return [Job(*fields) for fields in re.findall(line, output, re.MULTILINE | re.ASCII)]


def one_for_each_launch(jobs: Iterable[Job]) -> tuple[dict[str, Job], list[Job]]:
    """Each launch's job, and the others. A running job goes before a pending one, and that before an ended one."""
    order = (MachineState.RUNNING, MachineState.PENDING, MachineState.ENDED)
    kept: dict[str, Job] = {}
    duplicates = []
    for job in sorted(jobs, key=lambda job: (order.index(job.machine_state), int(job.job_id))):
        if kept.setdefault(job.launch_id, job) is not job:
            duplicates.append(job)
    return kept, duplicates


def submitted_id(output: str) -> str:
    """Raises ProviderError."""
    if not (found := re.findall(r"^(\d+)(?:;.*)?$", output, re.MULTILINE)):
        raise ProviderError(f"sbatch printed no job id, but {output[-200:]!r}")
    return str(found[-1])


_FAILURES = (
    (
        r"violates accounting|(Assoc|QOS)\w*(Limit|Max|Grp)|submit limit|maximum job count|MaxJobCount|quota",
        Failure.QUOTA,
        "a limit of the account or the queue is reached; lower max_nodes or the node type's size, or wait",
    ),
    (
        r"rate limit|RPC rate|temporarily un|back ?off",
        Failure.RATE_LIMIT,
        "the controller is busy",
    ),
    (
        r"unable to contact|timed out|connection (refused|reset)|connect failure|communication|zero bytes|standby"
        r"|unexpected (missing|message)|exited with -",
        Failure.UNAVAILABLE,
        "check the controller with `scontrol ping`",
    ),
)


def error_of(message: str) -> ProviderError:
    """Classifies what a command printed when it failed."""
    for pattern, failure, remedy in _FAILURES:
        if re.search(pattern, message, re.IGNORECASE):
            return ProviderError(f"{message} ({remedy})", failure)
    hint = " (check the provider's settings and the node type against `sinfo`)" if message.startswith("sbatch") else ""
    return ProviderError(message + hint, Failure.REJECTED)
