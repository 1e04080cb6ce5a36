"""An owner's record of a submitted task, with its retry budgets.

Role: pure. A `TaskRecord` lives from submission until its reply is processed. It keeps the encoded push frame rather
than the arguments: a task without dependencies is encoded once, at submission, and every push is one append to a
buffer.

Rules: `retries.py` says which failure spends which budget. -1 is unlimited. No attempt number is used twice.
"""

from __future__ import annotations

from collections.abc import Hashable
from operator import attrgetter
from typing import Any
from weakref import WeakValueDictionary

import msgspec

from ftray.base.fatal_work import Losses
from ftray.base.wire.task_messages import QueueUse, TaskOptions
from ftray.base.wire.values import Envelope
from ftray.owner.tasks.states import NEW, TaskState

type Position = int | str | tuple[int | str, int, int]
"""An argument's index or keyword. For a container: that, and the index and size of the argument's slice."""
MEAN_WEIGHT = 0.125
"""The weight of the latest run time in a function's running mean."""
DEFAULT_OPTIONS = TaskOptions()


_WITHOUT_DIGITS = str.maketrans("", "", "0123456789")


class FunctionInfo:
    """The identity of a remote function or method, and the measurements of its tasks in this process."""

    __slots__ = (
        "__weakref__", "_variants", "captured_ids", "export", "first_site", "function_id", "heap_bytes",
        "is_checkpointed", "mean_us", "name", "output_bytes", "own_name",
    )  # fmt: skip

    def __init__(self, function_id: bytes, own_name: str, given_name: str = "") -> None:
        self.function_id = function_id
        self.name = given_name or own_name
        """The name to display: the option `name` if it is set, or else `own_name`."""
        self.own_name = own_name
        self.first_site = ""
        """The line of the program that called the function first; empty if it is unknown."""
        self.export: Any = None
        """The `function_table.Export` that keeps the code in the GCS; None if the code stays until the job ends."""
        self.captured_ids: tuple[bytes, ...] = ()
        """The bundle of the objects that the code has captured (`api/calls/arguments.py`), which each task pins."""
        self.mean_us = -1.0
        """The running mean of the tasks' run time; negative until one has been measured."""
        self.output_bytes = 0
        """The expected size of a task's stored results; 0 if it has none."""
        self.heap_bytes = 0
        """The memory estimate by which the function's tasks are admitted; 0 if they need too little to matter."""
        self.is_checkpointed = False
        """Whether a restarted job reuses the function's results."""
        self._variants: WeakValueDictionary[Hashable, FunctionInfo] | None = None

    def measured_separately(self, given_name: str, kind: Hashable) -> FunctionInfo:
        """Returns the same function with measurements of its own. Those of one `kind` share them, if their names differ
        only in numbers: programs call `.options` for each task."""
        if self._variants is None:
            self._variants = WeakValueDictionary()
        key = kind, given_name.translate(_WITHOUT_DIGITS)
        if (variant := self._variants.get(key)) is None:
            variant = self._variants[key] = FunctionInfo(self.function_id, self.own_name, given_name)
            variant.first_site = self.first_site
            variant.export = self.export
            variant.captured_ids = self.captured_ids
        return variant.named(given_name or self.own_name)

    def named(self, name: str) -> FunctionInfo:
        """Returns one with that name, which shares the measurements of this one."""
        return self if name == self.name else _Renamed(self, name)

    @property
    def measured(self) -> FunctionInfo:
        """The one that stands for all that share its measurements."""
        return self

    def take_estimates(self, earlier: FunctionInfo) -> None:
        """Starts with the measurements of an earlier version of the function."""
        self.mean_us = earlier.mean_us
        self.output_bytes = earlier.output_bytes
        self.heap_bytes = earlier.heap_bytes

    def add_time(self, work_us: float) -> None:
        self.mean_us = work_us if self.mean_us < 0 else self.mean_us + (work_us - self.mean_us) * MEAN_WEIGHT


def _forwarded(name: str) -> Any:
    return property(attrgetter(f"_shared.{name}"), lambda self, value: setattr(self._shared, name, value))


class _Renamed(FunctionInfo):
    """Has a name of its own, and everything else in common with another one."""

    __slots__ = ("_shared",)
    heap_bytes = _forwarded("heap_bytes")
    mean_us = _forwarded("mean_us")
    measured = _forwarded("measured")
    output_bytes = _forwarded("output_bytes")

    def __init__(self, shared: FunctionInfo, name: str) -> None:
        self._shared = shared
        self.name = name

    def __getattr__(self, name: str) -> Any:
        return getattr(self._shared, name)


class Envelopes(msgspec.Struct, array_like=True):
    """The envelopes of a task's results (`lineage/envelopes.py`). All copies of its record share them."""

    by_digest: dict[int, Envelope] = {}
    size_bytes: int = 0

    def clear(self) -> None:
        self.by_digest = {}
        self.size_bytes = 0


class TaskRecord(msgspec.Struct, gc=False, eq=False):
    """One submitted, unfinished task (or actor call).

    Not tracked by the garbage collector: a million of them would make each of its full passes take a second. Every
    cycle through one ends when the task does.
    """

    task_id: bytes
    function: FunctionInfo
    num_returns: int
    retries_left: int
    options: TaskOptions = DEFAULT_OPTIONS
    pinned_ids: tuple[bytes, ...] = ()
    """Object ids that this task keeps alive until it ends."""
    args: bytes = b""
    deps: tuple[tuple[Position, bytes], ...] = ()
    """(position, object id) of the top-level reference arguments."""
    cls: Any = None
    """The task's `dispatch.ClassQueue`; None for an actor call."""
    solo: bool = False
    """Whether the task is pushed only to a worker with nothing else in flight, so that a crash involves no other
    task."""
    node_retries_left: int | None = None
    """The budget for lost nodes. None if the user has set the retry limit, which then covers these too."""
    deps_left: int = 0
    parent_id: bytes = b""
    """The task that submitted this one, if any."""
    created_s: float = 0.0
    last_run: tuple[Any, int | None] | None = None
    """The lease or site of the attempt that has just failed, and its run time in microseconds, for the task log."""
    attempt: int = 0
    last_attempt: int = 0
    """The highest attempt number so far: an earlier attempt may have won a race."""
    original: TaskRecord | None = None
    """The task's own record, if this is a copy for one of several concurrent attempts (`tasks/speculation.py`)."""
    rerun: bool = False
    """Whether this record runs a finished task again, to reconstruct lost results (`lineage/references.py`)."""
    pushed: bool = False
    """Whether a rerun has been sent to a worker."""
    full_nodes: tuple[bytes, ...] = ()
    """The nodes that had no space for the task's arguments or results."""
    expect_us: float = 0.0
    frame: bytes = b""
    push_number: int = 0
    """The task's position among the pushes of its lease, from 1."""
    cancelled: bool = False
    actor: Any = None
    """The `calls.ActorCalls` of an actor call."""
    method: str = ""
    saved_retries: tuple[int, int | None] | None = None
    """The two retry budgets of a generator that has lost its reader. They now serve only to reconstruct its items."""
    unstarted: int = 0
    """Attempts that were sent to a worker which died before it started them."""
    key: bytes = b""
    """The identity of a call between durable actors, as in `PushActorTask.key`."""
    awaits_commit: bool = False
    """Whether the call must wait for the next commit of its durable caller, for the receipt of its earlier error, or
    for the lookup of its checkpoint."""
    state: TaskState = NEW
    """The task's state. Only `TaskTable` changes it."""
    reason: str = ""
    """What the task waits for while it is DEFERRED, THROTTLED, PAUSED or RETURNED."""
    is_promoted: bool = False
    """Whether stored results wait for this task, so that its unstarted inputs have been promoted (`order.py`)."""
    tier: int = 0
    slices: int = 0
    """Whether the task's returns may be slices of a container, as in `PushTask.slices`."""
    work_us: int = 0
    """The task's run time, once it has returned stored results."""
    has_spent_retry: bool = False
    durable_caller: bytes = b""
    """The id of the calling durable actor, if the call has a `key`."""
    is_read_ahead: bool = False
    """An iterator has submitted it, whose reader may stop early without losing anything."""
    is_error_handled: bool = False
    """Whether a failure of the task is exempt from the reports of unread errors (`unread_errors.py`)."""
    heap_bytes: int = 0
    """The memory estimate for the retry of a task that was killed for lack of memory. It overrides a lower estimate of
    the function."""
    losses: Losses | None = None
    """The task's attempts that ended with the loss of their nodes."""
    idempotency_key: str = ""
    ancestry: bytes = b""
    """`PushTask.ancestry`, or for an actor call `PushActorTask.caller`."""
    is_journaled: bool = False
    """Whether a repetition of its caller has to make this call of a durable actor again."""
    delays: int = 0
    """How many retries of this run have been delayed by `retry_delay_s`."""
    envelopes: Envelopes | None = None

    @property
    def result_count(self) -> int:
        """The number of objects that the task may store, with its container. Negative for a generator."""
        return self.num_returns + (self.slices != 0)

    def for_lineage(self, pinned_ids: tuple[bytes, ...]) -> TaskRecord:
        """A copy with the arguments, budgets and attempt numbers, but without the state of this run."""
        copy = msgspec.structs.replace(
            self,
            pinned_ids=pinned_ids,
            deps_left=0,
            original=None,
            pushed=False,
            cancelled=False,
            last_run=None,
            state=NEW,
            reason="",
            is_promoted=False,
            tier=0,
            losses=None,
            delays=0,
        )
        if self.saved_retries is not None:
            copy.retries_left, copy.node_retries_left = self.saved_retries
            copy.saved_retries = None
        return copy

    def spend_retry(self) -> bool:
        """Takes one retry; False when there is none left."""
        if self.cancelled or self.retries_left == 0:
            return False
        if self.retries_left > 0:
            self.retries_left -= 1
            self.has_spent_retry = True
            self.solo = self.solo or not self.retries_left
        self.next_attempt()
        return True

    @property
    def has_node_retry(self) -> bool:
        """Whether the task may run again after the loss of a node."""
        left = self.retries_left if self.node_retries_left is None else self.node_retries_left
        return left != 0 and not self.cancelled

    @property
    def may_run_twice(self) -> bool:
        """Whether the task's retry limit is above 0, even if no retry is left."""
        return self.has_node_retry or (self.has_spent_retry if self.actor is not None else self.is_retriable)

    @property
    def is_retriable(self) -> bool:
        """Whether a task may run again after a kill that spends no retry."""
        return self.cls.retriable and not self.options.has_used_get

    def spend_node_retry(self) -> bool:
        """Takes one retry for the loss of a node; False when there is none left."""
        if self.node_retries_left is None:
            return self.spend_retry()
        if not self.has_node_retry:
            return False
        if self.node_retries_left > 0:
            self.node_retries_left -= 1
        self.next_attempt()
        return True

    def refund_node_retry(self) -> None:
        """Gives back the retry of an attempt that never started."""
        if self.node_retries_left is None:
            self.retries_left += self.retries_left >= 0
        else:
            self.node_retries_left += self.node_retries_left >= 0

    def forbid_retries(self) -> None:
        """Stops the retries of this run of a generator, which has no reader any more."""
        self.saved_retries = self.saved_retries or (self.retries_left, self.node_retries_left)
        self.retries_left = 0
        self.node_retries_left = None

    def on_uses_get(self, use: QueueUse) -> None:
        """Gives up the default retries, which would hide the loss of a queue's items. A limit of the user's stays."""
        if use == "take":
            self.options = msgspec.structs.replace(self.options, has_used_take=True)
        elif use == "finish":
            has_default_retries = self.node_retries_left is not None
            self.options = msgspec.structs.replace(self.options, has_finished_items=has_default_retries)
        elif self.node_retries_left is not None:
            self.options = msgspec.structs.replace(self.options, has_used_get=True, speculative=False)
            self.retries_left = 0
            self.node_retries_left = self.saved_retries = None

    def next_attempt(self) -> None:
        self.attempt = self.last_attempt = max(self.attempt, self.last_attempt) + 1


def submission_order(task: TaskRecord) -> int:
    """A number below 2**96 that is smaller for a task that was submitted earlier."""
    return int(task.created_s * 1e6) << 32 | int.from_bytes(task.task_id[12:], "little")
