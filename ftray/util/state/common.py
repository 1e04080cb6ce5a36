"""The rows of `ftray.util.state`. Each has Ray's fields and then ftray's own; a field without a value is None."""

from __future__ import annotations

from dataclasses import asdict, dataclass
from typing import Any, Self

_OPTIONAL_IDS = ("node_id", "worker_id", "actor_id")


@dataclass
class StateSchema:
    """A row whose fields can be read as attributes and by key."""

    @classmethod
    def of(cls, row: dict[str, Any]) -> Self:
        """Builds the record from a row of `ClusterState`."""
        state = cls(*map(row.get, cls.__dataclass_fields__))
        for key in _OPTIONAL_IDS:
            if row.get(key) == "" and key in cls.__dataclass_fields__:
                setattr(state, key, None)
        return state

    @classmethod
    def columns(cls) -> set[str]:
        """The names of the fields, as a set."""
        return set(cls.__dataclass_fields__)

    def asdict(self) -> dict[str, Any]:
        """The row as a plain dict."""
        return asdict(self)

    def keys(self) -> list[str]:
        """The names of the fields, in order."""
        return list(self.__dataclass_fields__)

    def get(self, key: str, default: Any = None) -> Any:
        """The value of a field, or `default` if the row has no such field."""
        return getattr(self, key, default)

    def __getitem__(self, key: str) -> Any:
        if not isinstance(key, str) or not hasattr(self, key):
            raise KeyError(key)
        return getattr(self, key)

    def __setitem__(self, key: str, value: Any) -> None:
        setattr(self, key, value)

    def __contains__(self, key: object) -> bool:
        return key in self.__dataclass_fields__


@dataclass
class ActorState(StateSchema):
    """An actor."""

    actor_id: str
    class_name: str
    state: str
    job_id: str
    name: str
    node_id: str | None
    pid: int
    ray_namespace: str
    serialized_runtime_env: str | None
    required_resources: dict[str, Any]
    death_cause: dict[str, Any] | None
    is_detached: bool
    placement_group_id: str | None
    repr_name: str | None
    num_restarts: int
    call_site: str | None
    label_selector: dict[str, Any] | None

    max_restarts: int
    worker_id: str | None
    reason: str
    start_time_ms: int | None
    end_time_ms: int | None
    load_error: str | None = None
    """Why a durable actor cannot start from its saved state."""
    cpu_percent: float | None = None
    cpu_time_s: float | None = None
    private_memory_bytes: int | None = None


@dataclass
class DriverInfo(StateSchema):
    """Where a job's driver runs."""

    id: str
    node_ip_address: str
    pid: str


@dataclass
class JobState(StateSchema):
    """A driver, or a submitted job. Times are milliseconds since the epoch."""

    job_id: str | None
    submission_id: str | None
    type: str
    status: str
    entrypoint: str
    message: str | None
    error_type: str | None
    driver_info: DriverInfo | None
    start_time: int | None
    end_time: int | None
    metadata: dict[str, Any] | None
    runtime_env: dict[str, Any] | None
    driver_agent_http_address: str | None
    driver_node_id: str | None
    driver_exit_code: int | None

    namespace: str
    error: dict[str, Any] | None

    @classmethod
    def of(cls, row: dict[str, Any]) -> Self:
        return super().of(row | {"driver_info": row["driver_info"] and DriverInfo.of(row["driver_info"])})


@dataclass
class NodeState(StateSchema):
    """A node."""

    node_id: str
    node_ip: str
    is_head_node: bool
    state: str
    state_message: str | None
    node_name: str
    resources_total: dict[str, Any]
    labels: dict[str, Any]
    start_time_ms: int | None
    end_time_ms: int | None

    endpoint: str
    pid: int
    suspect: bool


@dataclass
class PlacementGroupState(StateSchema):
    """A placement group."""

    placement_group_id: str
    name: str
    creator_job_id: str
    state: str
    bundles: list[dict[str, Any]]
    is_detached: bool
    stats: dict[str, Any] | None

    strategy: str
    reason: str


@dataclass
class WorkerState(StateSchema):
    """A driver or worker process."""

    worker_id: str
    is_alive: bool
    worker_type: str
    exit_type: str | None
    node_id: str | None
    ip: str
    pid: int
    exit_detail: str | None
    start_time_ms: int | None
    end_time_ms: int | None

    job_id: str
    actor_id: str | None
    running: str
    cpu_percent: float | None = None
    cpu_time_s: float | None = None
    private_memory_bytes: int | None = None


@dataclass
class TaskState(StateSchema):
    """A task, actor call or actor's constructor, in its latest attempt."""

    task_id: str
    attempt_number: int
    name: str
    state: str
    job_id: str
    actor_id: str | None
    type: str
    func_or_class_name: str
    parent_task_id: str | None
    node_id: str | None
    worker_id: str | None
    worker_pid: int | None
    error_type: str | None
    required_resources: dict[str, Any] | None
    runtime_env_info: dict[str, Any] | None
    placement_group_id: str | None
    creation_time_ms: int | None
    start_time_ms: int | None
    end_time_ms: int | None
    error_message: str | None
    call_site: str | None
    label_selector: dict[str, Any] | None

    exception_type: str | None
    reason: str
    duration_us: int | None
    owner_node_id: str
    owner_pid: int
    owner_type: str
    cpu_percent: float | None = None
    cpu_time_s: float | None = None
    private_memory_bytes: int | None = None
    peak_memory_growth_bytes: int | None = None

    language = "PYTHON"

    @property
    def events(self) -> list[dict[str, Any]]:
        """The recorded changes of state."""
        times = ("PENDING_ARGS_AVAIL", self.creation_time_ms), ("RUNNING", self.start_time_ms)
        return [{"state": state, "created_ms": at} for state, at in (*times, (self.state, self.end_time_ms)) if at]


@dataclass
class ObjectState(StateSchema):
    """One process's reference to an object."""

    object_id: str
    object_size: int
    task_status: str
    attempt_number: int | None
    reference_type: str
    call_site: str
    type: str
    pid: int
    ip: str

    node_id: str | None
    job_id: str
    owned: bool
    reasons: list[str]
    copies: int
    """The pinned copies of a stored object, in its owner's row; else 0."""


@dataclass
class RuntimeEnvState(StateSchema):
    """A runtime environment on one node."""

    runtime_env: dict[str, Any]
    success: bool
    creation_time_ms: float | None
    node_id: str | None
    ref_cnt: int | None
    error: str | None

    state: str
