"""Ray's state API: the functions of `ftray.util.state`.

Role: shell around `admin/state.py` and `admin/logs.py`. Each call opens a connection of its own, so calls work from any
thread and leave nothing open. Without `address`, a call goes to the cluster of this process's session, or else to that
of `FTRAY_ADDRESS` or the newest local node. Rows always have all fields. `detail` and the `get_` functions also
measure CPU and memory, which can take a quarter of a second.
"""

from __future__ import annotations

import math
import os
import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from ftray.api.cluster.admin_access import session_connection
from ftray.base.ids import TASK_ID_BYTES
from ftray.exceptions import ClusterNotFoundError, FtrayError, GcsUnavailableError
from ftray.features.current_core import core_or_none
from ftray.operations.admin.connection import ClusterAddress, ClusterConnection
from ftray.operations.admin.locating import locate
from ftray.operations.admin.nodes import describe_unanswered
from ftray.operations.admin.state import LIMIT, ClusterState
from ftray.operations.admin.usage import ClusterUsage
from ftray.owner.shell.objects.refs import ObjectRef
from ftray.raylet.session.spec import endpoints_of
from ftray.util.state.common import (
    ActorState,
    JobState,
    NodeState,
    ObjectState,
    PlacementGroupState,
    RuntimeEnvState,
    StateSchema,
    TaskState,
    WorkerState,
)
from ftray.util.state.exception import InvalidQueryError, RayStateApiException, ServerUnavailable

TIMEOUT_S = 30

Filters = Sequence[tuple[str, str, str | int | float | bool | None]]
"""`(key, "=" or "!=", value)`; a row must match all."""


@contextmanager
def connect(address: str | None, timeout_s: float) -> Iterator[ClusterConnection]:
    """Turns the errors in its block into those of this API."""
    try:
        if not isinstance(timeout_s, int | float) or not 0 < timeout_s < math.inf:
            raise ValueError(f"timeout must be a positive number of seconds, not {timeout_s!r:.100}")
        if not isinstance(address, str | None):
            raise ValueError(f"address must be a head's HOST:PORT, a dashboard's URL or None, not {address!r:.100}")
        with _open(address, timeout_s) as connection:
            yield connection
    except RayStateApiException:
        raise
    except (ClusterNotFoundError, GcsUnavailableError) as error:
        raise ServerUnavailable(str(error)) from None
    except ValueError as error:
        raise InvalidQueryError(str(error)) from None
    except FtrayError as error:
        raise RayStateApiException(str(error)) from None


def _open(address: str | None, timeout_s: float) -> ClusterConnection:
    core = core_or_none()
    if core is not None and (not address or address == "auto"):
        return session_connection(core, timeout_s)
    try:
        return ClusterConnection(locate(address), timeout_s)
    except ClusterNotFoundError:
        if core is None or not address or os.sep in address.removeprefix("ftray://"):
            raise
        heads = tuple(endpoints_of(address.removeprefix("ftray://")))  # probably this session's own
        return ClusterConnection(
            ClusterAddress(heads, core.runtime.token, None, core.runtime.reactor.tls_dir), timeout_s
        )


def _checked(answer: dict[str, Any], raise_on_missing_output: bool) -> dict[str, Any]:
    """A silent process is only warned of: any task that holds the GIL for a while is one."""
    missing = "; ".join(map(describe_unanswered, answer.pop("unanswered")))
    if missing and raise_on_missing_output:
        raise RayStateApiException(
            f"the answer is incomplete: {missing}. Pass raise_on_missing_output=False to get the rest"
        )
    if caveats := "; ".join(filter(None, (missing, *answer.pop("silent", ()), answer.pop("note", "")))):
        warnings.warn(f"the answer may be incomplete: {caveats}", stacklevel=4)
    return answer


def _rows[T](
    convert: Callable[[dict[str, Any]], T],
    kind: str,
    address: str | None,
    filters: Filters | None,
    limit: int,
    timeout_s: float,
    strict: bool,
    detail: bool = False,
) -> list[T]:
    with connect(address, timeout_s) as connection:
        answer = ClusterState(connection, timeout_s).list(kind, filters, limit)
        if detail:
            ClusterUsage(connection, timeout_s).add_to_rows(kind, answer)
    return list(map(convert, _checked(answer, strict)["rows"]))


def _get[S: StateSchema](schema: type[S], kind: str, identifier: Any, address: str | None, timeout_s: float) -> list[S]:
    """Looks up rows by their id. Finding none is an error while a node does not answer."""
    with connect(address, timeout_s) as connection:
        is_id = hasattr(identifier, "hex") and not isinstance(identifier, float)
        answer = ClusterState(connection, timeout_s).get(kind, identifier.hex() if is_id else identifier)
        ClusterUsage(connection, timeout_s).add_to_rows(kind, answer)
    return list(map(schema.of, answer["rows"] or _checked(answer, True)["rows"]))


def _summarize(kind: str, address: str | None, timeout_s: float, strict: bool) -> dict[str, Any]:
    with connect(address, timeout_s) as connection:
        answer = ClusterState(connection, timeout_s).summarize(kind)
        if kind == "tasks":
            answer = ClusterUsage(connection, timeout_s).add_to_summary(answer)
    return {"cluster": _checked(answer, strict)}


def list_actors(
    address: str | None = None,
    filters: Filters | None = None,
    limit: int = LIMIT,
    timeout: float = TIMEOUT_S,
    detail: bool = False,
    raise_on_missing_output: bool = True,
) -> list[ActorState]:
    """The actors, live ones first. Raises RayStateApiException."""
    return _rows(ActorState.of, "actors", address, filters, limit, timeout, raise_on_missing_output, detail)


def list_jobs(
    address: str | None = None,
    filters: Filters | None = None,
    limit: int = LIMIT,
    timeout: float = TIMEOUT_S,
    detail: bool = False,
    raise_on_missing_output: bool = True,
) -> list[JobState]:
    """The drivers and submitted jobs, running ones first. Raises RayStateApiException."""
    return _rows(JobState.of, "jobs", address, filters, limit, timeout, raise_on_missing_output)


def list_nodes(
    address: str | None = None,
    filters: Filters | None = None,
    limit: int = LIMIT,
    timeout: float = TIMEOUT_S,
    detail: bool = False,
    raise_on_missing_output: bool = True,
) -> list[NodeState]:
    """The nodes, live ones first. Raises RayStateApiException."""
    return _rows(NodeState.of, "nodes", address, filters, limit, timeout, raise_on_missing_output)


def list_objects(
    address: str | None = None,
    filters: Filters | None = None,
    limit: int = LIMIT,
    timeout: float = TIMEOUT_S,
    detail: bool = False,
    raise_on_missing_output: bool = True,
) -> list[ObjectState]:
    """One row for each object in each process that references it, largest first. Raises RayStateApiException."""
    return _rows(ObjectState.of, "objects", address, filters, limit, timeout, raise_on_missing_output)


def list_placement_groups(
    address: str | None = None,
    filters: Filters | None = None,
    limit: int = LIMIT,
    timeout: float = TIMEOUT_S,
    detail: bool = False,
    raise_on_missing_output: bool = True,
) -> list[PlacementGroupState]:
    """The placement groups, removed ones last. Raises RayStateApiException."""
    return _rows(PlacementGroupState.of, "placement_groups", address, filters, limit, timeout, raise_on_missing_output)


def list_runtime_envs(
    address: str | None = None,
    filters: Filters | None = None,
    limit: int = LIMIT,
    timeout: float = TIMEOUT_S,
    detail: bool = False,
    raise_on_missing_output: bool = True,
) -> list[RuntimeEnvState]:
    """The runtime environments on each node. Raises RayStateApiException."""
    return _rows(RuntimeEnvState.of, "runtime_envs", address, filters, limit, timeout, raise_on_missing_output)


def list_tasks(
    address: str | None = None,
    filters: Filters | None = None,
    limit: int = LIMIT,
    timeout: float = TIMEOUT_S,
    detail: bool = False,
    raise_on_missing_output: bool = True,
) -> list[TaskState]:
    """The tasks, each once: unfinished ones first, then the most recently ended. Raises RayStateApiException."""
    return _rows(TaskState.of, "tasks", address, filters, limit, timeout, raise_on_missing_output, detail)


def list_workers(
    address: str | None = None,
    filters: Filters | None = None,
    limit: int = LIMIT,
    timeout: float = TIMEOUT_S,
    detail: bool = False,
    raise_on_missing_output: bool = True,
) -> list[WorkerState]:
    """The drivers and workers, live ones first. Raises RayStateApiException."""
    return _rows(WorkerState.of, "workers", address, filters, limit, timeout, raise_on_missing_output, detail)


def list_cluster_events(
    address: str | None = None,
    filters: Filters | None = None,
    limit: int = LIMIT,
    timeout: float = TIMEOUT_S,
    detail: bool = False,
    raise_on_missing_output: bool = True,
) -> list[dict[str, Any]]:
    """The history of jobs, failures and recoveries, newest first. Raises RayStateApiException."""
    return _rows(lambda row: row, "cluster_events", address, filters, limit, timeout, raise_on_missing_output)


def get_actor(id: str, address: str | None = None, timeout: float = TIMEOUT_S) -> ActorState | None:
    """The actor with this id or name, or None. Raises RayStateApiException."""
    return next(iter(_get(ActorState, "actors", id, address, timeout)), None)


def get_job(id: str, address: str | None = None, timeout: float = TIMEOUT_S) -> JobState | None:
    """The job with this job id or submission id, or None. Raises RayStateApiException."""
    return next(iter(_get(JobState, "jobs", id, address, timeout)), None)


def get_node(id: str, address: str | None = None, timeout: float = TIMEOUT_S) -> NodeState | None:
    """The node with this id, or None. Raises RayStateApiException."""
    return next(iter(_get(NodeState, "nodes", id, address, timeout)), None)


def get_placement_group(id: str, address: str | None = None, timeout: float = TIMEOUT_S) -> PlacementGroupState | None:
    """The placement group with this id or name, or None. Raises RayStateApiException."""
    return next(iter(_get(PlacementGroupState, "placement_groups", id, address, timeout)), None)


def get_task(id: str | ObjectRef[Any], address: str | None = None, timeout: float = TIMEOUT_S) -> TaskState | None:
    """The task with this id, or the one that returns this reference, or None. Raises RayStateApiException."""
    if isinstance(id, ObjectRef):
        id = id.hex()[: 2 * TASK_ID_BYTES]
    return next(iter(_get(TaskState, "tasks", id, address, timeout)), None)


def get_worker(id: str, address: str | None = None, timeout: float = TIMEOUT_S) -> WorkerState | None:
    """The worker with this id, or None. Raises RayStateApiException."""
    return next(iter(_get(WorkerState, "workers", id, address, timeout)), None)


def get_objects(id: str, address: str | None = None, timeout: float = TIMEOUT_S) -> list[ObjectState]:
    """Every process's reference to the object with this id. Raises RayStateApiException."""
    return _get(ObjectState, "objects", id, address, timeout)


def summarize_actors(
    address: str | None = None, timeout: float = TIMEOUT_S, raise_on_missing_output: bool = True
) -> dict[str, Any]:
    """Counts actors by class and state, under `["cluster"]["summary"]`. Raises RayStateApiException."""
    return _summarize("actors", address, timeout, raise_on_missing_output)


def summarize_objects(
    address: str | None = None, timeout: float = TIMEOUT_S, raise_on_missing_output: bool = True
) -> dict[str, Any]:
    """Counts references by call site, under `["cluster"]["summary"]`. Raises RayStateApiException."""
    return _summarize("objects", address, timeout, raise_on_missing_output)


def summarize_tasks(
    address: str | None = None, timeout: float = TIMEOUT_S, raise_on_missing_output: bool = True
) -> dict[str, Any]:
    """Counts all tasks, listed or not, by function and state, under `["cluster"]["summary"]`. Raises
    RayStateApiException."""
    return _summarize("tasks", address, timeout, raise_on_missing_output)
