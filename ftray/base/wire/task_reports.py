"""What owners report about their tasks, and the selection of rows from it.

Role: pure. A task's owner is the authority on its state. It answers for unfinished tasks itself, and sends ended ones
to its raylet in a `TaskReport`, so that they outlive it. Finished tasks travel and rest as columns; a row is built only
for a query that selects it.

Rejected: events from the executing workers (they know neither whether an attempt counts nor the tasks that never ran);
a row per finished task (building it costs a fifth of a small task).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Sequence
from itertools import compress, islice
from typing import Annotated

import msgspec

from ftray.base.ids import BUNDLE, group_among, plain_resource, short
from ftray.base.wire.filters import Filter, as_text, check_limit

NORMAL_TASK = "NORMAL_TASK"
ACTOR_TASK = "ACTOR_TASK"
ACTOR_CREATION_TASK = "ACTOR_CREATION_TASK"
PENDING_ARGS_AVAIL = "PENDING_ARGS_AVAIL"
PENDING_NODE_ASSIGNMENT = "PENDING_NODE_ASSIGNMENT"
SUBMITTED_TO_WORKER = "SUBMITTED_TO_WORKER"
RUNNING = "RUNNING"
FINISHED = "FINISHED"
FAILED = "FAILED"
CANCELLED = "CANCELLED"
"""The task was unfinished when its owner or its job ended."""
ENDED_STATES = (FINISHED, FAILED, CANCELLED)

RAISED = "TASK_EXECUTION_EXCEPTION"
_ERROR_TYPES = {
    "WorkerCrashedError": "WORKER_DIED",
    "OutOfMemoryError": "OUT_OF_MEMORY",
    "NodeDiedError": "NODE_DIED",
    "LocalRayletDiedError": "LOCAL_RAYLET_DIED",
    "TaskCancelledError": "TASK_CANCELLED",
    "TaskTimeoutError": "TASK_TIMED_OUT",
    "TaskUnschedulableError": "TASK_UNSCHEDULABLE_ERROR",
    "TaskPlacementGroupRemoved": "TASK_PLACEMENT_GROUP_REMOVED",
    "RuntimeEnvSetupError": "RUNTIME_ENV_SETUP_FAILED",
    "ActorDiedError": "ACTOR_DIED",
    "ActorUnavailableError": "ACTOR_UNAVAILABLE",
    "ActorUnschedulableError": "ACTOR_UNSCHEDULABLE_ERROR",
    "ActorPlacementGroupRemoved": "ACTOR_PLACEMENT_GROUP_REMOVED",
    "OwnerDiedError": "OWNER_DIED",
    "ObjectLostError": "OBJECT_LOST",
    "ObjectFreedError": "OBJECT_FREED",
    "ObjectFetchTimedOutError": "OBJECT_FETCH_TIMED_OUT",
    "ObjectReconstructionFailedError": "OBJECT_LOST",
    "ObjectReconstructionFailedMaxAttemptsExceededError": "OBJECT_UNRECONSTRUCTABLE_MAX_ATTEMPTS_EXCEEDED",
    "ObjectReconstructionFailedLineageEvictedError": "OBJECT_UNRECONSTRUCTABLE_LINEAGE_EVICTED",
    "OutOfDiskError": "OUT_OF_DISK_ERROR",
}
"""Ray's `error_type` for the runtime's own errors."""

FINISHED_FACTOR = 5
"""A node keeps `task_events_max` failed tasks, and this many times as many finished ones."""
NAMES_MAX = 1_000
OTHER_NAMES = "(other)"
"""Counts the tasks of all functions beyond the first `NAMES_MAX`."""

Counts = Counter[tuple[str, str, str]]
"""(function name, task type, state) -> tasks."""
CountRows = list[tuple[str, str, str, int]]
_Amount = Annotated[int, msgspec.Meta(gt=-(1 << 52), lt=1 << 52)]
"""A number whose sums still fit MessagePack."""
QUEUED_IN_ACTOR = "queued in the actor"
SENT_TO_ACTOR = f"running or {QUEUED_IN_ACTOR}"
"""The reason of a call as its owner knows it."""


class TaskRow(msgspec.Struct, array_like=True, gc=False):
    """One task, with Ray's field names and states."""

    task_id: str
    name: str
    func_or_class_name: str
    type: str
    state: str
    attempt_number: int
    job_id: str
    parent_task_id: str | None = None
    actor_id: str | None = None
    node_id: str | None = None
    worker_id: str | None = None
    worker_pid: int | None = None
    required_resources: dict[str, float] | None = None
    placement_group_id: str | None = None
    owner_node_id: str = ""
    owner_pid: int = 0
    owner_type: str = ""
    creation_time_ms: int | None = None
    start_time_ms: int | None = None
    end_time_ms: int | None = None
    duration_us: int | None = None
    reason: str = ""
    """Why the task is not running yet."""
    error_type: str | None = None
    exception_type: str | None = None
    error_message: str | None = None


TASK_KEYS = frozenset(TaskRow.__struct_fields__) - {"required_resources"}
"""The keys that filters may use."""
_SHARED_KEYS = frozenset(
    ("name", "func_or_class_name", "type", "state", "job_id", "actor_id", "node_id", "worker_id", "worker_pid",
     "placement_group_id", "owner_node_id", "owner_pid", "owner_type", "error_type", "exception_type", "error_message")
)  # fmt: skip
"""Equal for all tasks of a kind (see `Selection.add`)."""


class Owner(msgspec.Struct, array_like=True, frozen=True):
    job_id: str
    node_id: str
    pid: int
    type: str


class Site(msgspec.Struct, array_like=True, eq=False, gc=False):
    """Where tasks run, as far as that is decided. Hashed by identity."""

    actor_id: str | None = None
    node_id: str | None = None
    worker_id: str | None = None
    pid: int | None = None
    resources: dict[str, float] | None = None
    group_id: str | None = None


def site_of(
    resources: dict[str, float], actor_id: bytes = b"", node_id: bytes = b"", worker_id: bytes = b"", pid: int = 0
) -> Site:
    """`resources` are named as the scheduler knows them, which includes their placement group."""
    group_id = group_among(resources)
    if group_id is not None:
        resources = {plain_resource(name): amount for name, amount in resources.items()}
        resources.pop(BUNDLE, None)
    return Site(
        actor_id.hex() or None,
        node_id.hex() or None,
        worker_id.hex() or None,
        pid or None,
        resources,
        group_id.hex() if group_id else None,
    )


def task_row(
    owner: Owner,
    site: Site,
    task_id: bytes,
    name: str,
    function: str,
    state: str,
    attempt: int,
    parent_id: bytes,
    created_s: float,
    ended_s: float = 0.0,
    work_us: int | None = None,
) -> TaskRow:
    """Times are seconds since the epoch, and 0 if unknown."""
    return TaskRow(
        task_id.hex(),
        name,
        function,
        ACTOR_TASK if site.actor_id else NORMAL_TASK,
        state,
        attempt,
        owner.job_id,
        parent_id.hex() or None,
        site.actor_id,
        site.node_id,
        site.worker_id,
        site.pid,
        site.resources,
        site.group_id,
        owner.node_id,
        owner.pid,
        owner.type,
        int(created_s * 1e3) or None,
        None if work_us is None else int(ended_s * 1e3 - work_us / 1e3),
        int(ended_s * 1e3) or None,
        work_us,
    )


def cancelled_row(row: TaskRow, now_s: float) -> TaskRow:
    """The row of an unfinished task that ends with its owner."""
    why = f"its owner, {row.owner_type.lower()} {row.owner_pid}, exited before it ended"
    return msgspec.structs.replace(
        row, state=CANCELLED, reason="", end_time_ms=int(now_s * 1e3), error_type="OWNER_DIED", error_message=why
    )


class FinishedTasks(msgspec.Struct, array_like=True):
    """Successful tasks of one owner, oldest first, as columns."""

    owner: Owner
    kinds: list[tuple[str, str, Site]]
    """Name, function name and site."""
    kind_indices: list[int]
    task_ids: list[bytes]
    attempts: list[int]
    parent_ids: list[bytes]
    created_s: list[float]
    ended_s: list[float]
    work_us: list[int]

    def row(self, index: int) -> TaskRow:
        name, function, site = self.kinds[self.kind_indices[index]]
        return task_row(
            self.owner,
            site,
            self.task_ids[index],
            name,
            function,
            FINISHED,
            self.attempts[index],
            self.parent_ids[index],
            self.created_s[index],
            self.ended_s[index],
            self.work_us[index],
        )


WORKER_LOST, RAISED_AND_RETRIED, OVERTAKEN = "LOST", "RAISED", "OVERTAKEN"
"""The outcomes of attempts that did not count."""
RETRIED, RECONSTRUCTED = "RETRIED", "RECONSTRUCTED"
"""The outcomes of attempts that finished a task which had run before."""


class AttemptRow(msgspec.Struct, array_like=True, gc=False):
    """An ended attempt. Owners report only those of tasks that ran more than once, or lost their worker."""

    task_id: str
    name: str
    attempt_number: int
    outcome: str
    reason: str
    node_id: str
    worker_id: str
    worker_pid: int
    start_time_ms: int
    """For a lost attempt, an estimate."""
    end_time_ms: int


class TaskReport(msgspec.Struct, array_like=True):
    """The tasks that have ended since an owner's last report: the payload of `ReportTasks`, in MessagePack."""

    counts: list[tuple[str, str, str, _Amount]]
    """The counts of all tasks that have ever ended in this owner. Its unfinished ones count as pending."""
    finished_count: Annotated[int, msgspec.Meta(ge=0, lt=1 << 32)]
    finished: bytes
    """`FinishedTasks`, which the raylet stores without decoding."""
    failed: list[TaskRow]
    """Also the cancelled tasks."""
    useful_us: int
    repeated_us: int
    saved_us: int
    waits: list[tuple[float, float]]
    """This and the three times are the job's cost since the last report (`history/costs.py`). Waits are spans of
    Unix time."""
    attempts: list[AttemptRow]
    times: dict[str, tuple[_Amount, _Amount]]
    """By function, the number of tasks that have ended since the last report, and their run time in microseconds."""


class TaskQuery(msgspec.Struct):
    """The selection in a query for tasks, to a node or to an owner."""

    filters: list[Filter] = []
    limit: int = 0
    prefix: str = ""
    """Selects the tasks whose ids start with this."""
    search: tuple[str, ...] = ()
    """Selects the tasks that have each of these words, which are in lower case."""
    searches_text: bool = True
    """False leaves names and error messages out of the search. Its results would reveal what a viewer may not see."""
    oldest_first: bool = False

    def check(self) -> None:
        """Raises ValueError for a limit that is out of range, or an unknown key."""
        check_limit(self.limit)
        if unknown := sorted({each.key for each in self.filters} - TASK_KEYS):
            raise ValueError(f"this node cannot filter tasks by {unknown[0]!r:.100}")

    def admits(self, row: TaskRow) -> bool:
        words = self.words_for_id(row)
        return words is not None and row.task_id.startswith(self.prefix) and all(x in row.task_id for x in words)

    def words_for_id(self, row: TaskRow) -> list[str] | None:
        """The words of the search that only the task's id can match. None if no id can, or a filter refuses the row."""
        if not all(each.admits(getattr(row, each.key)) for each in self.filters):
            return None
        if not self.search:
            return []
        fields = row.func_or_class_name, row.state, row.error_type, row.exception_type, row.node_id, row.worker_pid
        text = " ".join(map(as_text, (*fields, row.name, row.error_message) if self.searches_text else fields))
        words = [word for word in self.search if word not in text]
        return None if any(word.strip("0123456789abcdef") for word in words) else words


class ProcessTasks(msgspec.Struct):
    """A driver's or worker's answer to `tasks`. JSON."""

    rows: list[TaskRow]
    """The selected tasks that it owns and that cannot be running."""
    total: int
    sent: list[TaskRow]
    """The owner's tasks that may be running, unfiltered: only their workers know."""
    counts: CountRows
    """The counts of all its tasks, except those in `sent`."""
    started_ms: dict[str, int]
    """The tasks that run in this process."""


class Selection:
    """Collects the first `query.limit` rows that match, and counts all that do."""

    def __init__(self, query: TaskQuery) -> None:
        self.query = query
        self.rows: list[TaskRow] = []
        self.total = 0
        ids = [each.values for each in query.filters if each.key == "task_id" and not each.negated]
        self._prefixes = ids[0] if ids else (query.prefix,) if query.prefix else ()
        self.takes_all = not (query.filters or query.prefix or query.search)

    @property
    def room(self) -> int:
        return self.query.limit - len(self.rows)

    def add_rows(self, rows: Iterable[TaskRow]) -> None:
        found = list(rows if self.takes_all else filter(self.query.admits, rows))
        self.total += len(found)
        self.rows += found[: self.room]

    def add[T](
        self, items: Sequence[T], ids: Iterable[bytes], kinds: Iterable[Hashable], row_of: Callable[[T], TaskRow]
    ) -> None:
        """Adds tasks, building as few rows as it can. Those of one kind have the same function, site and state."""
        if self._prefixes:
            self.add_rows(row_of(x) for x, task_id in zip(items, ids) if task_id.hex().startswith(self._prefixes))
        elif any(each.key not in _SHARED_KEYS for each in self.query.filters):
            self.add_rows(map(row_of, items))
        else:
            if not self.takes_all:
                kinds = list(kinds)
                words = {kind: self.query.words_for_id(row_of(x)) for kind, x in dict(zip(kinds, items)).items()}
                if any(words.values()):
                    items = list(compress(items, map(_has_words, ids, map(words.__getitem__, kinds))))
                else:
                    items = [x for x, kind in zip(items, kinds) if words[kind] is not None]
            self.total += len(items)
            self.rows += map(row_of, islice(items, self.room))


def _has_words(task_id: bytes, words: list[str] | None) -> bool:
    return words is not None and all(word in task_id.hex() for word in words)


def ended_with(job_id: bytes) -> str:
    """Ends the error of an actor that its job has taken with it. It stays in the message when tasks pass it on."""
    return f"It ended with job {job_id.hex()}"


def error_type_of(exception_type: str) -> str:
    return _ERROR_TYPES.get(exception_type.rpartition(".")[2], RAISED)


def add_count(counts: Counts, function: str, task_type: str, state: str, count: int) -> None:
    key = (function, task_type, state)
    counts[key if key in counts or len(counts) < NAMES_MAX else (OTHER_NAMES, task_type, state)] += count


def count_rows(counts: Counts) -> CountRows:
    return [(*key, count) for key, count in counts.items()]


def with_reason(name: str, reason: str) -> str:
    return f"{name}, {reason}" if reason.startswith(("running", "queued")) else f"{name}, which {reason}"


def amounts(resources: Iterable[tuple[str, float]]) -> str:
    """Names the resources of a placement group as the program does."""
    given = dict(resources)
    plain = {plain_resource(name): amount for name, amount in given.items()}
    group_id = group_among(given)
    if group_id and len(plain) > 1:
        plain.pop(BUNDLE, None)
    text = ", ".join(_amount(name, amount) for name, amount in plain.items()) or "nothing"
    return f"{text} in placement group {short(group_id)}" if group_id else text


def _amount(name: str, amount: float) -> str:
    if name == "memory" and amount >= 1 << 20:
        return f"{amount / (1 << 20):,.0f} MiB of memory"
    return f"{amount:g} {name}"
