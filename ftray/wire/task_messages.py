"""What the owner of tasks and the workers that run them say to each other.

Role: pure data, a part of the union in `messages.py`, which gives these names on.
"""

from __future__ import annotations

from ftray.wire.values import Dependency, Message, Value

STREAMING = -1
"""`num_returns` of a generator task: each item comes in a `TaskYield` of its own."""
DYNAMIC = -2
"""The same for `num_returns="dynamic"`: return 0 is the list of references to the items, which the owner makes of them
at the end."""


class PushTask(Message, tag=2):
    """Run a function. Payload: `args_bytes` of packed arguments, then the inline dependencies in order."""

    task_id: bytes
    function_id: bytes
    num_returns: int
    attempt: int = 0
    args_bytes: int = 0
    deps: tuple[Dependency, ...] = ()
    name: str = ""
    """What the call was named by its options; empty: it has its function's name."""
    ahead_max: int = 0
    """For a generator: items that may wait unread at the owner; 0: they are read when they arrive, and the bound of
    the settings holds."""
    max_calls: int = 0
    """The worker ends after this many runs of the function; 0 is no bound."""
    kept: int = 0
    """Of a generator that is repeated: so many of its first values are there, and stay as they are."""
    place: bytes = b""
    """The placement group in which it runs, with a byte behind it if what it submits runs there too."""


class PushActorTask(Message, tag=3):
    """Call a method of the actor that lives in this worker."""

    task_id: bytes
    actor_id: bytes
    method: str
    num_returns: int
    attempt: int = 0
    args_bytes: int = 0
    deps: tuple[Dependency, ...] = ()
    group: str = ""
    """The concurrency group; empty is the method's own, or the default one."""
    ahead_max: int = 0
    name: str = ""
    """As of a task."""
    kept: int = 0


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
    """In place of `returns`, if all are small values without references."""
    exits: bool = False
    """The worker ends after this reply (`max_calls`)."""
    yielded: int = 0
    """How many items a generator has yielded in all."""


class TaskFailed(Message, tag=6):
    """The function raised: the payload is the packed exception."""

    task_id: bytes
    work_us: int
    exits: bool = False
    """The worker ends after this reply (`exit_actor`, SystemExit)."""
    mro: tuple[str, ...] = ()
    """`module.qualname` of the exception's class and its bases, for `retry_exceptions` without unpickling user
    types."""
    cancelled: bool = False
    """It was cancelled: not retried, whatever the options say. No payload. Where it is `absent`, this is no reply."""
    yielded: int = 0
    absent: bool = False


class TasksReturned(Message, tag=7):
    """Never started: handed back for another worker."""

    task_ids: tuple[bytes, ...]
    blocked: bool = False
    owns: bool = False
    """The worker owns something now that others hold: let it run no other function, if there is another worker."""
    lost: tuple[bytes, ...] = ()
    """Arguments that are being reconstructed: the task is to wait for them without a worker."""


class CallsReturned(Message, tag=121):
    """From an actor that begins again on another node: it answers no more. Of the calls that it has not answered these
    had begun. The caller hangs up."""

    task_id: bytes = b""
    """Of none: all that comes on such a channel is about a call."""
    begun: tuple[bytes, ...] = ()


class TaskYield(Message, tag=8):
    """Item `index` of a generator task; its object is return `index` of the task (`index` + 1 if DYNAMIC)."""

    task_id: bytes
    attempt: int
    index: int
    value: Value


class RecallTasks(Message, tag=16):
    """Hand back those of these tasks that have not started (answered on the task channel)."""

    task_ids: tuple[bytes, ...]


class CancelTask(Message, tag=17):
    """From the owner of a task to the worker that has it, queued or running."""

    task_id: bytes
    force: bool = False
    recursive: bool = True
    attempt: int = 0
    stale: bool = False
    """Another run of the task has returned: who does not have this one need not remember, since later ones may come."""


class CancelObject(Message, tag=19):
    """From a borrower to the owner: cancel the task that makes this object."""

    object_id: bytes
    force: bool = False
    recursive: bool = True


class StreamRead(Message, tag=82):
    """From the owner of a generator task to the worker that runs it: so many items have been read. -1: nobody reads it
    any more, end it; -2: they count as read when they arrive, and the bound of the settings holds from now on."""

    task_id: bytes
    attempt: int
    read: int


TaskMessage = (
    PushTask | PushActorTask | TaskDone | TaskReturns | TaskFailed | TasksReturned | TaskYield | RecallTasks
    | CancelTask | CancelObject | StreamRead | CallsReturned
)  # fmt: skip
