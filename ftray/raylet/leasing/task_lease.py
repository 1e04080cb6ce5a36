"""A lease for tasks, and the key by which the pool matches any lease with a worker."""

from __future__ import annotations

import enum
from collections.abc import Mapping

import msgspec

from ftray.raylet.runtime_envs.environments import Environment
from ftray.store.scoreboard import Scoreboard


class Stage(enum.Enum):
    """How far the fencing of a lease has come (`fences.py`). In each stage, the lease ends with its worker or owner."""

    OPEN = enum.auto()
    FENCED = enum.auto()
    """No further task of it starts."""
    REVOKED = enum.auto()
    """The lease's resources are free, and its owner's demand is set aside."""
    ACKNOWLEDGED = enum.auto()
    """The lease's owner knows of the revocation, and still expects replies."""
    RETURNED = enum.auto()
    """The lease's resources are free, and it ends when its worker responds."""


NEXT_STAGES = {
    Stage.OPEN: (Stage.FENCED,),
    Stage.FENCED: (Stage.REVOKED, Stage.RETURNED),
    Stage.REVOKED: (Stage.ACKNOWLEDGED, Stage.RETURNED),
    Stage.ACKNOWLEDGED: (Stage.RETURNED,),
    Stage.RETURNED: (),
}


def cpus_of(resources: Mapping[str, float]) -> float:
    """The CPUs of a request, also of one in a placement group."""
    if "CPU" in resources:
        return resources["CPU"]
    return next((amount for name, amount in resources.items() if name.startswith("CPU_group_")), 0.0)


def pool_key(environment: Environment | None, gpus: tuple[int, ...], num_cpus: float) -> str:
    """The pool key for a lease: its environment, GPUs and thread count. Libraries read these only once per process."""
    key = environment.key + environment.python if environment is not None else ""
    if num_cpus >= 2:
        key = f"{key} with {int(num_cpus)} threads"
    return f"{key} with GPUs {gpus}" if gpus else key


class TaskLease(msgspec.Struct, eq=False):
    """A lease, with its client and its worker (empty until one is found)."""

    lease_id: int
    client_id: bytes
    class_id: int
    job_id: bytes
    retriable: bool
    """The lease's tasks may be retried if the memory monitor kills the worker."""
    num_cpus: float
    gpus: tuple[int, ...]
    """The lease's device numbers."""
    environment: Environment | None
    heap_bytes: int = 0
    """The size that it was admitted by, if any."""
    worker_id: bytes = b""
    is_granted: bool = False
    """The lease has been sent to its owner."""
    is_reclaimed: bool = False
    """The owner has been asked to return the lease."""
    base_bytes: int = 0
    """The smallest size of its worker since then; 0 if unknown."""
    peak_bytes: int = 0
    """The largest growth beyond that."""
    reported_bytes: int = 0
    scoreboard: Scoreboard | None = None
    """The scoreboard of the lease's worker, if the lease can be fenced."""
    backfill_ms: float = 0.0
    stage: Stage = Stage.OPEN
    seen_started: int = 0
    """The latest push that had started at the last check."""
    idle_checks: int = 0
    """How many checks in a row have found it idle after that push."""

    def move(self, stage: Stage) -> None:
        assert stage in NEXT_STAGES[self.stage], (self.stage, stage)
        self.stage = stage
