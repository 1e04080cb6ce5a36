"""Additions to `ray.util.state.common`."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum

from ftray.operations.admin.state import LIMIT as DEFAULT_LIMIT
from ftray.util.state.api import TIMEOUT_S as DEFAULT_RPC_TIMEOUT
from ftray.util.state.api import Filters

__all__ = [
    "DEFAULT_LIMIT", "DEFAULT_RPC_TIMEOUT", "RAY_MAX_LIMIT_FROM_API_SERVER", "GetApiOptions", "ListApiOptions",
    "StateResource",
]  # fmt: skip

RAY_MAX_LIMIT_FROM_API_SERVER = 10_000


class StateResource(Enum):
    """A kind of row. Its value ends the name of the function that lists it."""

    ACTORS = "actors"
    CLUSTER_EVENTS = "cluster_events"
    JOBS = "jobs"
    NODES = "nodes"
    OBJECTS = "objects"
    PLACEMENT_GROUPS = "placement_groups"
    RUNTIME_ENVS = "runtime_envs"
    TASKS = "tasks"
    WORKERS = "workers"


@dataclass
class ListApiOptions:
    """The arguments of the same names of `list_actors` and its like."""

    limit: int = DEFAULT_LIMIT
    timeout: float = DEFAULT_RPC_TIMEOUT
    detail: bool = False
    filters: Filters | None = None


@dataclass
class GetApiOptions:
    timeout: float = DEFAULT_RPC_TIMEOUT
