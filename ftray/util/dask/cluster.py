"""`LocalCluster`: the program's ftray session, with the interface of Dask's cluster.

Role: shell.
"""

from __future__ import annotations

import math
import os
from collections.abc import Generator, Mapping
from typing import Any, Self

from distributed.core import Status

import ftray
from ftray.util import dask as on_ftray
from ftray.util.dask.workers import SCHEDULER_ADDRESS, workers
from ftray.util.processes.inheritance import CLUSTER_VARIABLES, cpu_count

_open: list[LocalCluster] = []
"""The clusters that share a session which one of them has started."""


class LocalCluster:
    """Replaces `dask.distributed.LocalCluster`. It uses the running session, or starts one and ends it on `close`.

    A new session on this machine has `n_workers` times `threads_per_worker` CPUs, by default all, and `resources` for
    each of the `n_workers`. With `address` or `FTRAY_ADDRESS` it joins that cluster instead. Dask's `other_options`,
    such as `memory_limit`, are ignored. Raises the errors of `ftray.init`.
    """

    scheduler_address = SCHEDULER_ADDRESS

    def __init__(
        self,
        *,
        n_workers: int | None = None,
        threads_per_worker: int | None = None,
        resources: Mapping[str, float] | None = None,
        address: str | None = None,
        **other_options: Any,
    ) -> None:
        self.status = Status.running
        self.is_local = not (address or any(map(os.environ.get, CLUSTER_VARIABLES)))
        self.pretended_size = 0
        """What a local session was asked to grow to. `wait_for_workers` does not wait for that."""
        if _open or not ftray.is_initialized():
            node = _node_options(n_workers, threads_per_worker, resources or {}) if self.is_local else {}
            if not ftray.is_initialized():
                ftray.init(address, **node)
            _open.append(self)

    @property
    def dashboard_link(self) -> str:
        """The address of ftray's dashboard, or an empty string if the session has none."""
        return str(ftray.init(ignore_reinit_error=True).dashboard_url or "") if ftray.is_initialized() else ""

    @property
    def workers(self) -> dict[int, dict[str, Any]]:
        """A description of each worker, by name."""
        return {each["name"]: each for each in workers().values()}

    def get_client(self) -> on_ftray.Client:
        """Returns a new client of this cluster."""
        return on_ftray.Client(self)

    def scale(self, n: int) -> None:
        """Asks an autoscaler for `n` CPUs. A session without one keeps its size."""
        if self.is_local:
            self.pretended_size = n
        else:
            from ftray.api.resource_requests import request_resources

            request_resources(num_cpus=n)

    def adapt(self, **limits: Any) -> None:
        """Ignores the `limits`. An autoscaler follows the demand anyway, and another session keeps its size."""
        self.pretended_size = limits.get("minimum", 0) if self.is_local else 0

    def close(self) -> None:
        """Ends the session, if a cluster has started it and no other one uses it."""
        self.status = Status.closed
        if self in _open:
            _open.remove(self)
            if not _open:
                ftray.shutdown()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *error: object) -> None:
        self.close()

    def __await__(self) -> Generator[Any, None, Self]:
        return self.__aenter__().__await__()

    def __repr__(self) -> str:
        return f"LocalCluster(workers={len(workers()) if ftray.is_initialized() else 0})"


def _node_options(count: int | None, threads: int | None, resources: Mapping[str, float]) -> dict[str, Any]:
    count = count or max(1, cpu_count() // (threads or 1))
    totals = {name: amount * count for name, amount in resources.items() if name.upper() != "CPU"}
    own = {"GPU": "num_gpus", "MEMORY": "memory"}
    options: dict[str, Any] = {own[name.upper()]: totals.pop(name) for name in list(totals) if name.upper() in own}
    return {**options, "num_cpus": count * (threads or math.ceil(cpu_count() / count)), "resources": totals}
