"""The options of a task, and the messages between the owner of tasks and the workers that run them.

Role: pure data. The messages are a part of the union in `messages.py`, which re-exports the common ones.
"""

from functools import cached_property, lru_cache
from typing import Any, Literal

from msgspec import Struct
from msgspec.structs import replace

from ftray.base.wire.values import Count, Dependency, Digest, Envelope, Message, Value

STREAMING = -1
"""`num_returns` of a generator task: each item comes in a `TaskYield` of its own."""
DYNAMIC = -2
"""`num_returns` of a task with `num_returns="dynamic"`, whose items also come one by one. Return 0 is the list of item
references, which the owner builds at the end."""
NO_SLICES, MAY_SLICE, SLICED, NOT_SLICED = range(4)
"""Whether a task's returns may be slices of a container (`store/containers.py`); once it has run, whether they were.
The container is an extra return, after all others."""
SLICES_MIN = 8
_COMMON_PUSH_FIELDS = 4
"""The number of fields of an `UntimedPush` from `name` on."""

QueueUse = Literal["get", "take", "finish"]
"""What a task is about to do with a queue: remove items for good, begin a block, or end one."""


class TaskOptions(Struct, frozen=True, kw_only=True, omit_defaults=True, dict=True):
    """The validated options of a task or actor call, as they apply to each of its attempts.

    All calls of a remote function or method with the same options share one instance. Retries, backup attempts and
    reruns refer to it, and successors and the logs of durable actors get it whole (`lineage_transfer.py`). It is
    encoded by field name, so every field needs a default, and a released field keeps its name and type.

    Three kinds of options are elsewhere. Resources, placement and the runtime environment select the scheduling class,
    and `num_returns` and the retry limits initialize fields of the `TaskRecord`. The options of checkpoints are
    compiled into the exported function. An idempotency key belongs to one call, and is in its `TaskRecord`.
    """

    name: str = ""
    """The name in errors and status; empty for the function's own name."""
    retry_exceptions: bool | tuple[str, ...] = False
    """The exceptions that cause a retry: all, none, or the types with these `module.qualname`s."""
    retry_delay_s: float = 0.0
    """The delay before the first retry (`tasks/retries.py`); 0 means that retries start at once."""
    priority: float = 0.0
    timeout_s: float = 0.0
    """The longest running time of an attempt; 0 means unlimited."""
    speculative: bool = False
    """Whether a straggler gets a second attempt on another node."""
    copies: int = 1
    """The number of nodes that keep the stored results."""
    max_calls: int = 0
    """A worker exits after this many calls of the function; 0 means unlimited."""
    ahead_max: int = 0
    """The number of items of a generator that may wait unread; 0 selects the configured limit."""
    place: bytes = b""
    """The placement group, as in `PushTask.place`."""
    concurrency_group: str = ""
    """The concurrency group of an actor call; empty for the default group."""
    labels: tuple[tuple[str, str], ...] = ()
    """The option `_labels` of the task, or of the called actor. Workers do not get the labels."""
    accept_differences: bool = False
    """Whether the values of different attempts may be combined although they differ."""
    directory: str = ""
    """The submitter's current directory, as in `PushTask.directory`. No option sets this."""
    settings: bytes = b""
    """The same for `PushTask.settings`."""
    has_used_get: bool = False
    """Whether the task has given up its default retries by a queue's `get` (`features/consumers.py`). No option sets
    this."""
    has_used_take: bool = False
    """The same for its reconstructions, by `take`."""
    has_finished_items: bool = False
    """Whether an attempt with the default retries has ended a block of `take`. No option sets this."""

    @cached_property
    def push_fields(self) -> tuple[Any, ...]:
        """The fields of a `PushTask` from `name` on, which carry the worker's options; empty if none is set."""
        common = (self.name, self.ahead_max, self.max_calls, self.place)
        timed = self.timeout_s > 0
        resources = None
        rare = (timed, resources, NO_SLICES, self.accept_differences, self.directory, self.settings)
        if any(rare):
            return (*common, *rare)
        return common if any(common) else ()

    @cached_property
    def push_type(self) -> type[UntimedPush]:
        """The shortest encoding of a `PushTask` that has all of `push_fields`."""
        return PushTask if len(self.push_fields) > _COMMON_PUSH_FIELDS else UntimedPush


@lru_cache(maxsize=256)
def with_surroundings(options: TaskOptions, directory: str, settings: bytes) -> TaskOptions:
    return replace(options, directory=directory, settings=settings)


class UntimedPush(Message, tag=2):
    """The encoding of a `PushTask` that is not `timed`, without a byte for saying so."""

    task_id: bytes
    function_id: bytes
    num_returns: int
    attempt: Count = 0
    args_bytes: Count = 0
    deps: tuple[Dependency, ...] = ()
    name: str = ""
    """The name from the call's options; empty for the function's name."""
    ahead_max: Count = 0
    """For a generator: how many items may wait unread at the owner. With 0, items count as read on arrival and the
    configured limit applies.
    """
    max_calls: int = 0
    """The worker exits after this many calls of the function; 0 is no limit."""
    place: bytes = b""
    """The task's placement group, followed by one byte if child tasks run in it too."""


class PushTask(UntimedPush, tag=2):
    """Run a function. Payload: `args_bytes` of packed arguments, then the inline dependencies in order."""

    timed: bool = False
    """The task has a timeout, so the worker sends `TaskClock`."""
    resources: dict[str, float] | None = None
    """What the task has asked for, if its lease has more (`tasks/siblings.py`)."""
    slices: int = NO_SLICES
    accepts_differences: bool = False
    directory: str = ""
    """The encoded directory in which the task was submitted; empty for the worker's home."""
    settings: bytes = b""
    """The submitter's decimal context and locale (`base/caller_settings.py`)."""
    ancestry: bytes = b""
    """That of the submitter (`ancestry.py`)."""
    envelopes: dict[int, Envelope] | None = None
    """For a rerun: the envelopes of the first results, by index."""
    lacks_items: bool = False
    """An earlier attempt has finished items of a queue, so a result of this one would lack them."""


class TaskClock(Message, tag=214):
    """Reports the running time of a `timed` task so far, whenever its clock starts or stops."""

    task_id: bytes
    ran_ms: float
    running: bool


class AttemptReport(Message, tag=222):
    """Times of a running attempt since its last report (`tasks/costs.py`)."""

    task_id: bytes
    blocked_us: Count
    blocked: bool
    """Whether the attempt is blocked now."""
    nested_us: int = 0
    repeated_us: Count = 0


class PushActorTask(Message, tag=3):
    """Call a method of the actor that lives in this worker. Durable logs store this message (`BegunCall`)."""

    task_id: bytes
    actor_id: bytes
    method: str
    """The method's name, with the call's idempotency key if it has one (`durable_calls.with_key`)."""
    num_returns: int
    attempt: Count = 0
    args_bytes: Count = 0
    deps: tuple[Dependency, ...] = ()
    group: str = ""
    """The concurrency group; empty is the method's own, or the default one."""
    ahead_max: Count = 0
    name: str = ""
    """The name from the call's options; empty for the method's name."""
    unused: Count = 0
    """Keeps the positions of the later fields in stored calls."""
    rerun: bool = False
    """Whether the call reconstructs a lost result. It then may overtake its caller's earlier calls."""
    key: bytes = b""
    """The identity of a call between durable actors. Unlike `task_id`, it is the same in each incarnation of the
    caller."""
    durable_caller: bytes = b""
    """The id of the calling actor, if the call has a `key`. The sender may be that actor's successor."""
    retriable: bool = False
    """Whether the call may run again, so that its stored results need digests."""
    retry_exceptions: bool | tuple[str, ...] = False
    """The option of a call with an idempotency key. The call runs although its key has one of these errors."""
    accepts_differences: bool = False
    caller: bytes = b""
    """For a durable actor's journal: an encoded `Caller` (`ancestry.py`), and then the digest of the call."""
    envelopes: dict[int, Envelope] | None = None
    """As in `PushTask`."""


class TaskDone(Message, tag=4):
    """One inline return without contained references: the payload is the value. The common case."""

    task_id: bytes
    work_us: int


class TaskReturns(Message, tag=5):
    """Any number of returns of any kind."""

    task_id: bytes
    work_us: int
    returns: tuple[Value, ...]
    sizes: tuple[int, ...] = ()
    """The sizes of the returns, which replace `returns` if all are small values without references."""
    exits: bool = False
    """The worker exits after this reply (`max_calls`)."""
    yielded: Count = 0
    """How many items a generator has yielded in all."""
    store_bytes: Count = 0
    """The capacity of the store that has the task's stored returns."""
    store_used: float = 0.0
    """The used share of that store."""
    footprint: tuple[bytes, bytes] | None = None
    """For a checkpointed task or its subtask: its site, and the files and actors that it has used."""


class TaskFailed(Message, tag=6):
    """The function raised: the payload is the packed exception."""

    task_id: bytes
    work_us: int
    exits: bool = False
    """The worker exits after this reply (`exit_actor`, SystemExit)."""
    mro: tuple[str, ...] = ()
    """`module.qualname` of the exception's class and its bases, for `retry_exceptions` without unpickling user
    types."""
    cancelled: bool = False
    """The task was cancelled and is never retried. No payload. With `absent`, this is not a reply to the task."""
    absent: bool = False


class TasksReturned(Message, tag=7):
    """Returns unstarted tasks, for another worker to run."""

    task_ids: tuple[bytes, ...]
    blocked: bool = False
    owns: bool = False
    """The worker now owns objects that others hold: prefer another worker for other functions."""
    lost: tuple[bytes, ...] = ()
    """Arguments that are being reconstructed: the task must wait for them without a worker."""


class CallsReturned(Message, tag=121):
    """An actor's notice that it migrates to another node: no more replies follow, and the caller disconnects. `started`
    lists the unanswered calls that had started.
    """

    task_id: bytes = b""
    """Always empty: every message on this channel has a `task_id`."""
    started: tuple[bytes, ...] = ()


class TaskYield(Message, tag=8):
    """Item `index` of a generator task; its object is return `index` of the task (`index` + 1 if DYNAMIC)."""

    task_id: bytes
    attempt: Count
    index: Count
    value: Value
    store_bytes: Count = 0
    store_used: float = 0.0
    """The used share of the store that has a stored item, as in `TaskReturns`."""
    sample: Digest = 0
    """The sampled digest of a stored item."""


class PauseOutput(Message, tag=290):
    """Asks a generator to yield nothing for a while. Without `task_id`, asks an actor to start none of `owner`'s calls.
    A duration of 0 ends the pause."""

    owner: bytes
    task_id: bytes
    duration_ms: Count


class RecallTasks(Message, tag=16):
    """Asks a worker to return the listed tasks that have not started. It answers on the task channel."""

    task_ids: tuple[bytes, ...]


class CancelTask(Message, tag=17):
    """Asks a worker to cancel a queued or running task. The task's owner sends it."""

    task_id: bytes
    force: bool = False
    recursive: bool = True
    attempt: Count = 0
    stale: bool = False
    """Another attempt has returned. A worker without this attempt need not record it, since later ones may come."""


class CancelObject(Message, tag=19):
    """Asks an owner to cancel the task that produces this object. A borrower sends it."""

    object_id: bytes
    force: bool = False
    recursive: bool = True


class StreamRead(Message, tag=82):
    """Tells a generator's worker how many items its owner has read. -1: there is no reader, stop the
    generator. -2: from now on items count as read on arrival and the configured limit applies.
    """

    task_id: bytes
    attempt: Count
    read: int


TaskMessage = (
    PushTask
    | PushActorTask
    | TaskDone
    | TaskReturns
    | TaskFailed
    | TasksReturned
    | TaskYield
    | RecallTasks
    | CancelTask
    | CancelObject
    | StreamRead
    | CallsReturned
    | TaskClock
    | AttemptReport
    | PauseOutput
)
