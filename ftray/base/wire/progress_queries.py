"""Queries about the progress that a task saves (docs/internals/spot.md).

Role: pure data. A worker asks its task's owner for a ticket, and then sends the value to the *holder*: the job's
driver, or the owner if that has ended.
"""

from __future__ import annotations

from msgspec import Struct

from ftray.base.wire.peer_messages import PeerQuery

PART_BYTES = 4 << 20
Rank = tuple[int, ...]
"""Orders the values of one task. A later attempt's are higher, and within an attempt a later value's."""
Checkpoint = tuple[str, bytes]
"""The function and key of a checkpointed call."""
STALE_BASE = b"stale base"
"""The answer to a `SaveProgress` whose `base` the holder does not have."""


class ProgressTicket(PeerQuery):
    """Sent to the task's owner. Answered by a `Ticket`, or with nothing if the attempt has been given up or
    overtaken."""

    what = "progress_ticket"
    task_id: bytes
    attempt: int
    holder: tuple[bytes, str]
    """The holder's id and endpoint."""
    saves: bool
    digest: int
    """The hash of the value that a retry saves, which shows whether it has advanced; otherwise 0."""


class PoolTicket(PeerQuery):
    """Works like `ProgressTicket`, from the actor call that runs a batch of a `multiprocessing.Pool`."""

    what = "pool_ticket"
    task_id: bytes
    holder: tuple[bytes, str]
    position: int
    """The position of the batch among those of the call."""


class Ticket(Struct, array_like=True):
    rank: Rank
    checkpoint: Checkpoint | None
    batch_id: bytes = b""
    """For a pool's batch: what all its attempts give the holder as their `task_id`."""


class SaveProgress(PeerQuery):
    """One part of a value; each is answered before the next is sent. The last makes the value take effect. The answer
    is empty, or says why the part was not stored."""

    what = "save_progress"
    task_id: bytes
    owner: tuple[bytes, str]
    rank: Rank
    index: int
    count: int
    data: bytes
    checkpoint: Checkpoint | None
    call: str
    """Names one of the user's calls in a batch (`owner/shell/runtime/user_calls.py`); empty for the task itself."""
    base: Rank
    """If set, the parts are appended to the value of this rank."""
    size_bytes: int
    """The size of all parts."""
    arguments: dict[bytes, int]
    """The digests of the reference arguments that the value was made from."""


class LoadProgress(PeerQuery):
    """Answered by a `Part`."""

    what = "load_progress"
    task_id: bytes
    owner: tuple[bytes, str]
    index: int
    checkpoint: Checkpoint | None
    call: str


class Part(Struct, array_like=True):
    rank: Rank = ()
    count: int = 0
    """0 if nothing is saved."""
    data: bytes = b""
    error: str = ""
    job_may_restart: bool = False
    arguments: dict[bytes, int] = {}
    """The field of this name in `SaveProgress`."""


class ProgressWarning(PeerQuery):
    """To the holder, which logs one text for each topic."""

    what = "progress_warning"
    topic: str
    text: str


class ForgetProgress(PeerQuery):
    """From the owner: the task has ended. `checkpoint` is set if it has succeeded."""

    what = "forget_progress"
    task_id: bytes
    checkpoint: Checkpoint | None
    last_ticket: Rank
