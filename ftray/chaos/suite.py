"""The suite format: a cluster, a workload, a fault schedule and checks.

Role: pure. `read` parses TOML into a valid `Suite`, or reports the error with its key or line. `plan` draws the
schedule for a seed.

Rules: names of kinds, targets and workloads are case-insensitive, and - equals _ . Impossible suites are rejected
before anything starts: a fault after the end, a follower of a single head, an actor kill in a workload without actors.

Rejected: Python files as suites (they cannot be validated before they run; use the fixtures of `pytest_plugin.py`).
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any

import msgspec

from ftray.base.config import Config, config_from
from ftray.base.user_input.files import Path, UserFileError, error_at, suggest_names
from ftray.base.user_input.toml import TomlDocument
from ftray.chaos.faults import ACTIONS, REAL, Fault, FaultKind, targets_of
from ftray.chaos.workloads import SCRIPT, WORKLOADS
from ftray.raylet.scheduling.resources import CPU, GPU, parse_resources

if TYPE_CHECKING:
    from random import Random

DURATION_S_MAX = 7 * 86_400.0
FAULTS_MAX = 100_000
"""The most faults that one `[[fault]]` table may plan."""
ALL_FAULTS_MAX = 1_000_000
LINES_MAX = 10_000
"""The number of `[[fault]]` tables."""
FILE_BYTES_MAX = 1 << 20
JITTER = 0.3
"""The fraction of their spacing by which faults may come early or late."""
RANGES: dict[str, tuple[float, float]] = {
    "duration_s": (0.1, DURATION_S_MAX),
    "nodes": (1, 100),
    "cpus": (1, 1024),
    "gpus": (0, 1024),
    "object_store_mb": (16, 1 << 20),
    "recovery_ms": (0.001, DURATION_S_MAX * 1000),
    "slower_max": (0.001, DURATION_S_MAX),
    "budget_factor": (0.001, DURATION_S_MAX),
    "memory_growth_mb": (1, 1 << 20),
    "given_up_min": (0, FAULTS_MAX),
    "drivers": (1, 20),
    "rounds": (0, FAULTS_MAX),
    "round_s": (0.1, DURATION_S_MAX),
    "size_mb": (0, 1 << 20),
    "hang_s": (0, DURATION_S_MAX),
    "every_s": (0.01, DURATION_S_MAX),
    "for_s": (0.001, DURATION_S_MAX),
    "hits_min": (0, FAULTS_MAX),
}
"""The lowest and the highest value of each key with a number, in whichever table it is."""


class ClusterSpec(msgspec.Struct, frozen=True, kw_only=True):
    """The cluster that is started for the run."""

    heads: int = 3
    nodes: int = 3
    cpus: float = 1
    """The CPUs of each node."""
    gpus: int = 0
    """The GPUs of each node; 0 uses the machine's."""
    resources: dict[str, float] = {}
    """Custom resources per node."""
    object_store_mb: int = 256
    """The size of each node's object store."""
    spot: bool = False
    """The nodes are labelled as spot machines, and the drivers get one more node, without CPUs."""
    config: dict[str, int | float] = {}
    """Settings, as in `_system_config`."""

    def described(self) -> str:
        """A description of the cluster, for display."""
        heads = f"{self.heads} head{'s' if self.heads > 1 else ''}"
        nodes = f"{self.nodes} node{'s' if self.nodes > 1 else ''}"
        nodes = nodes.replace("node", "spot node") if self.spot else nodes
        cpus = f"{self.cpus:g} CPU{'s' if self.cpus != 1 else ''}"
        return f"{heads}, {nodes} with {cpus}{' each' if self.nodes > 1 else ''}"


class WorkloadSpec(msgspec.Struct, frozen=True, kw_only=True):
    """The workload: a shipped one by name, or a script."""

    name: str = ""
    script: str = ""
    """A Python script. Each execution is a round. Its output must match that of rounds without faults."""
    module: str = ""
    """A module to run instead of a script, as with `python -m`."""
    check: str = ""
    """A second script, which reads the first one's output on stdin and judges it by its exit code instead."""
    arguments: list[str] = []
    compare: list[str] = []
    """Files, directories or globs that the script writes, which must match too."""
    ignore: list[str] = []
    """Regular expressions for lines that are not compared."""
    as_ray: bool = False
    """`import ray` gives ftray."""
    drivers: int = 1
    """The number of concurrent drivers. The first verifies the run and is spared by all faults."""
    size_mb: int = 0
    """The data size of a round, for workloads that support it; 0 uses their default."""
    rounds: int = 0
    """Faults stop when each driver has finished this many rounds under them; 0 runs for `duration_s`."""
    round_s: float = 300
    """How long the first round, without faults, may take."""
    hang_s: float = 0
    """How long a script may go on after a fault without progress; 0 derives that from its rounds without faults."""

    @property
    def is_users(self) -> bool:
        """Whether the workload is a user's program."""
        return bool(self.script or self.module)

    @property
    def traced(self) -> bool:
        """Whether the workload's tasks write to the trace."""
        return self.name in WORKLOADS and WORKLOADS[self.name].traced

    @property
    def submits(self) -> bool:
        """Whether the workload submits jobs."""
        return self.name in WORKLOADS and WORKLOADS[self.name].submits

    def described(self) -> str:
        """A description of the workload, for display."""
        size = f", {self.size_mb:,} MB" if self.size_mb else ""
        drivers = f", {self.drivers} drivers" if self.drivers > 1 else ""
        return f"{self.script or self.module or self.name}{size}{drivers}"


class FaultSpec(msgspec.Struct, frozen=True, kw_only=True):
    """Faults of one kind."""

    kind: str
    target: str = ""
    """May be left out where the kind has only one."""
    every_s: float | None = None
    """The approximate interval."""
    at_s: list[float] = []
    """Exact times to use instead of `every_s`, relative to the start of the fault phase."""
    for_s: float = 0.5
    """How long each lasts, if its kind has a duration."""
    hits_min: int | None = None
    """How many must be injected; all by default."""

    @property
    def fault_kind(self) -> FaultKind:
        """The kind and target as one `FaultKind`. The suite must have been checked."""
        return REAL[f"{self.kind} {self.target}"]


class ChecksSpec(msgspec.Struct, frozen=True, kw_only=True):
    """Limits in addition to the standard checks."""

    recovery_ms: float | None = None
    """The limit for the median recovery time."""
    budget_factor: float | None = None
    """The limit for each kind's median, as a multiple of its budget. Without it, a kind fails if more recoveries
    are over budget than chance explains."""
    memory_growth_mb: float = 64
    """The allowed memory growth of a head, node or driver during the faults."""
    slower_max: float | None = None
    """The limit for the median slowdown of a round under faults. By default the slowdown is only reported."""
    given_up_min: int = 0
    """At least this many nodes must be declared dead, or a fault meant to cause that has proved nothing."""
    given_up_max: int | None = None
    """At most this many nodes may be declared dead, including victims. Use 0 if nodes are only frozen briefly."""


class Suite(msgspec.Struct, frozen=True, kw_only=True):
    """The contents of a suite file."""

    about: str = ""
    duration_s: float = 10.0
    """The length of the fault phase."""
    long: bool = False
    """Whether the suite takes minutes, so that a run of all suites skips it."""
    cluster: ClusterSpec = ClusterSpec()
    workload: WorkloadSpec = WorkloadSpec()
    fault: list[FaultSpec] = []
    checks: ChecksSpec = ChecksSpec()

    def must_hit(self, line: int, planned: int) -> int:
        """How many of the `planned` faults of a `[[fault]]` must be injected."""
        least = self.fault[line].hits_min
        return planned if least is None else min(least, planned)


class ImpossibleError(ValueError):
    """An invalid suite. `path` leads to the offending key."""

    def __init__(self, path: Path, reason: str) -> None:
        super().__init__(reason)
        self.path = path


def read(data: bytes) -> Suite:
    """Parses and validates a suite file. Raises UserFileError with the location."""
    if len(data) > FILE_BYTES_MAX:
        raise UserFileError(f"a suite file has at most {FILE_BYTES_MAX >> 20} MiB, and this one is larger")
    document = TomlDocument(data)
    if not document.value:
        raise UserFileError("the suite is empty: add a [[fault]] with a kind and a target")
    if isinstance(document.value.get("fault"), dict):
        raise error_at(("fault",), "write [[fault]], in two pairs of brackets: there can be several")
    suite = document.read_as(Suite)
    try:
        return checked(suite)
    except ImpossibleError as error:
        raise error_at(error.path, str(error)) from None


def checked(suite: Suite) -> Suite:
    """Validates a suite and normalizes its names. Raises ImpossibleError."""
    _check_ranges((), suite)
    _check_ranges(("cluster",), suite.cluster)
    if suite.cluster.heads not in (1, 3, 5, 7):
        raise ImpossibleError(("cluster", "heads"), f"{suite.cluster.heads} heads: use 1, 3, 5 or 7")
    for name, amount in suite.cluster.resources.items():
        if name in (CPU, GPU):
            raise ImpossibleError(("cluster", "resources", name), f"{name}s have a key of their own: {name.lower()}s")
        try:
            parse_resources(None, None, None, {name: amount})
        except ValueError as error:
            raise ImpossibleError(("cluster", "resources", name), str(error)) from None
    for name, value in suite.cluster.config.items():
        _setting(name, value)
    workload = _workload(suite.workload)
    suite = msgspec.structs.replace(suite, workload=workload)
    if len(suite.fault) > LINES_MAX:
        raise ImpossibleError(("fault",), f"a suite has at most {LINES_MAX:,} [[fault]] tables")
    faults = [_fault(suite, line, spec) for line, spec in enumerate(suite.fault)]
    if sum(_count(suite, spec) for spec in faults) > ALL_FAULTS_MAX:
        raise ImpossibleError(("fault",), f"that would be more than {ALL_FAULTS_MAX:,} faults in total")
    _check_ranges(("checks",), suite.checks)
    _number(("checks", "given_up_max"), suite.checks.given_up_max, suite.checks.given_up_min, FAULTS_MAX)
    return msgspec.structs.replace(suite, fault=faults)


def stretched(suite: Suite, duration_s: float) -> Suite:
    """The suite with another duration. `every_s` is kept and `at_s` is scaled. Raises ImpossibleError."""
    faults = [
        msgspec.structs.replace(spec, at_s=[at_s / suite.duration_s * duration_s for at_s in spec.at_s])
        for spec in suite.fault
    ]
    return checked(msgspec.structs.replace(suite, duration_s=duration_s, fault=faults))


def _setting(name: str, value: float) -> None:
    here: Path = ("cluster", "config", name)
    known = [field.name for field in msgspec.structs.fields(Config)]
    if name not in known:
        raise ImpossibleError(here, f"there is no setting {name!r}{suggest_names(name, known)}")
    try:
        config_from({}, {name: value})
    except ValueError as error:
        raise ImpossibleError(here, str(error)) from None


def _workload(spec: WorkloadSpec) -> WorkloadSpec:
    _check_program(spec)
    _check_ranges(("workload",), spec)
    if spec.is_users and spec.size_mb:
        raise ImpossibleError(
            ("workload", "size_mb"), "size_mb does not apply to a script: pass the size in its arguments"
        )
    _check_script_options(spec)
    if spec.is_users:
        return msgspec.structs.replace(spec, name=SCRIPT)
    name = _known(("workload", "name"), "workload", spec.name or "tree", WORKLOADS)
    if spec.size_mb and not WORKLOADS[name].sized:
        able = ", ".join(each for each, offered in WORKLOADS.items() if offered.sized)
        raise ImpossibleError(("workload", "size_mb"), f"{name!r} has a fixed size; these support a size: {able}")
    return msgspec.structs.replace(spec, name=name)


def _check_program(spec: WorkloadSpec) -> None:
    """Raises ImpossibleError unless the workload names at most one of a built-in workload, a script and a module."""
    if spec.script and spec.module:
        raise ImpossibleError(("workload", "module"), "a workload has a script or a module, not both")
    if spec.module and not all(part.isidentifier() for part in spec.module.split(".")):
        raise ImpossibleError(("workload", "module"), f"{spec.module!r} is not the name of a module")
    if spec.is_users and spec.name not in ("", SCRIPT):
        raise ImpossibleError(("workload", "script"), "a workload has a name or a script, not both")
    if spec.check and not spec.is_users:
        raise ImpossibleError(("workload", "check"), "check applies only to a script or a module")


def _check_script_options(spec: WorkloadSpec) -> None:
    for key in ("arguments", "compare", "ignore", "as_ray", "hang_s"):
        if getattr(spec, key) and not spec.is_users:
            raise ImpossibleError(("workload", key), f"only a script has {key}")
    for key in ("script", "check", "arguments", "compare"):
        if "\0" in "".join(getattr(spec, key)):
            raise ImpossibleError(("workload", key), f"{key} cannot contain a NUL character")
    if spec.compare and spec.drivers > 1:
        raise ImpossibleError(("workload", "compare"), "several drivers would write the same files: set drivers = 1")
    if not all(spec.compare):
        raise ImpossibleError(("workload", "compare"), "the name of a file to compare is empty")
    for index, pattern in enumerate(spec.ignore):
        try:
            re.compile(pattern)
        except (re.error, OverflowError, RecursionError) as error:
            reason = f"{pattern!r} is not a regular expression: {error}"
            raise ImpossibleError(("workload", "ignore", index), reason) from None


def _fault(suite: Suite, line: int, spec: FaultSpec) -> FaultSpec:
    here: Path = ("fault", line)
    kind = _known((*here, "kind"), "kind", spec.kind, ACTIONS)
    offered = WORKLOADS.get(suite.workload.name)
    if offered is not None and offered.kinds is not None and kind not in offered.kinds:
        reason = (
            f"the workload {suite.workload.name!r} can only be judged under these kinds: {', '.join(offered.kinds)}"
        )
        raise ImpossibleError((*here, "kind"), reason)
    targets = targets_of(kind)
    if not spec.target and len(targets) > 1:
        raise ImpossibleError(here, f"a fault of the kind {kind!r} needs a target: {', '.join(targets)}")
    target = _known((*here, "target"), f"target for {kind!r}", spec.target or targets[0], targets)
    _check_target(suite, (*here, "target"), kind, target)
    _check_schedule(suite, here, spec, lasts=REAL[f"{kind} {target}"].lasts)
    return msgspec.structs.replace(spec, kind=kind, target=target)


def _check_target(suite: Suite, at_target: Path, kind: str, target: str) -> None:
    """Raises ImpossibleError if the suite's cluster or workload has no such target."""
    offered = WORKLOADS.get(suite.workload.name)
    if target in ("follower", "journal") and suite.cluster.heads == 1:
        raise ImpossibleError(at_target, "a single head has no followers: set heads = 3 in [cluster]")
    if target in ("node", "nodes", "group") and suite.cluster.nodes < 2 and not suite.cluster.spot:
        raise ImpossibleError(at_target, "the driver's node is spared and is the only one: set nodes to 2 or more")
    if target in ("nodes", "group") and kind != "restart" and not suite.cluster.spot:
        raise ImpossibleError(at_target, "only spot nodes are preempted in groups: set spot = true in [cluster]")
    if target == "driver" and suite.workload.drivers < 2:
        raise ImpossibleError(at_target, "the first driver is spared to verify the run: set drivers to 2 or more")
    if (kind, target) == ("kill", "driver-node") and not suite.workload.submits:
        raise ImpossibleError(at_target, "only a submitted job survives its driver's node: use the workload 'job'")
    if target == "owner" and suite.workload.name not in ("owners", "mixed"):
        raise ImpossibleError(at_target, "only the workloads 'owners' and 'mixed' trace owners: use an actor or worker")
    if offered is not None and not {"actor": offered.actors, "worker": offered.tasks}.get(target, True):
        missing = "actors" if target == "actor" else "tasks"
        raise ImpossibleError(at_target, f"the workload {suite.workload.name!r} has no {missing}")


def _check_schedule(suite: Suite, here: Path, spec: FaultSpec, lasts: bool) -> None:
    """Raises ImpossibleError if a fault's times do not fit the suite. `lasts`: whether the fault has a duration."""
    if spec.every_s is not None and spec.at_s:
        raise ImpossibleError((*here, "every_s"), "set every_s or at_s, not both")
    _check_ranges(here, spec)
    if spec.every_s is not None and suite.duration_s / spec.every_s > FAULTS_MAX:
        raise ImpossibleError((*here, "every_s"), f"that would be more than {FAULTS_MAX:,} faults")
    if len(spec.at_s) > FAULTS_MAX:
        raise ImpossibleError((*here, "at_s"), f"that would be more than {FAULTS_MAX:,} faults")
    for index, at_s in enumerate(spec.at_s):
        if not 0 <= at_s <= suite.duration_s:
            reason = f"{at_s:g} s is not within the {suite.duration_s:g} s of the fault phase"
            raise ImpossibleError((*here, "at_s", index), reason)
    if lasts and spec.every_s is not None and spec.for_s > spec.every_s:
        reason = f"one every {spec.every_s:g} s can't last {spec.for_s:g} s (for_s): they must not overlap"
        raise ImpossibleError((*here, "every_s"), reason)
    if spec.hits_min is not None and spec.hits_min > (planned := _count(suite, spec)):
        raise ImpossibleError((*here, "hits_min"), f"{spec.hits_min} hits are required, but {planned} are planned")


def _known(path: Path, what: str, name: str, known: Any) -> str:
    plain = name.strip().lower().replace("_", "-").replace(" ", "-")
    if plain not in known:
        raise ImpossibleError(path, f"there is no {what} {name!r}{suggest_names(plain, known)}")
    return plain


def _check_ranges(path: Path, table: msgspec.Struct) -> None:
    for key in filter(RANGES.__contains__, table.__struct_fields__):
        _number((*path, key), getattr(table, key), *RANGES[key])


def _number(path: Path, value: float | None, low: float, high: float) -> None:
    if value is not None and not low <= value <= high:
        raise ImpossibleError(path, f"{value:,.12g} is not in the range {low:,.12g} to {high:,.12g}")


def plan(suite: Suite, rng: Random) -> list[tuple[int, Fault]]:
    """The faults of a run in the order of their times, each with its index in `Suite.fault`."""
    faults = []
    for line, spec in enumerate(suite.fault):
        lasts_ms = spec.for_s * 1000 if spec.fault_kind.lasts else 0.0
        for at_s in spec.at_s or _drawn(suite.duration_s, _count(suite, spec), rng):
            faults.append((line, Fault(spec.fault_kind, delay_ms=at_s * 1000, duration_ms=lasts_ms)))
    return sorted(faults, key=lambda each: each[1].delay_ms)


def _count(suite: Suite, spec: FaultSpec) -> int:
    """The number of planned faults; one by default."""
    if spec.at_s or spec.every_s is None:
        return len(spec.at_s) or 1
    return max(1, int(suite.duration_s / spec.every_s))


def _drawn(duration_s: float, count: int, rng: Random) -> list[float]:
    """`count` times, spread over the duration."""
    step = duration_s / count
    return [step * (index + 0.5 + rng.uniform(-JITTER, JITTER)) for index in range(count)]
