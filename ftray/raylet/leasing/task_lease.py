"""A lease for tasks, and the key by which the pool matches any lease with a worker."""

from __future__ import annotations

from collections.abc import Mapping

from ftray.raylet.runtime_envs.environments import Environment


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


class TaskLease:
    """A lease, with its client and its worker (empty until one is found)."""

    __slots__ = (
        "class_id", "client_id", "environment", "gpus", "job_id", "lease_id", "num_cpus", "retriable", "worker_id",
    )  # fmt: skip

    def __init__(self, lease_id: int, client_id: bytes, class_id: int, job_id: bytes, retriable: bool = True) -> None:
        self.lease_id, self.client_id, self.class_id, self.job_id = lease_id, client_id, class_id, job_id
        self.worker_id = b""
        self.retriable = retriable
        """Its tasks may be retried if the memory monitor kills the worker."""
        self.num_cpus = 0.0
        self.gpus: tuple[int, ...] = ()
        """Its device numbers."""
        self.environment: Environment | None = None
