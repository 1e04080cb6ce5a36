"""What the recovery logic asks of its shell: typed effects, and the interface to an owner's tasks.

Role: pure data. The shell carries out effects in order, one at a time. Events that an effect causes may queue more.
"""

from __future__ import annotations

from typing import Protocol, TypeAlias

from msgspec import Struct

from ftray.owner.lineage.comparison import Outcome
from ftray.owner.references.table import Entry
from ftray.owner.tasks.records import TaskRecord


class Wake(Struct, frozen=True):
    """An object is no longer pending: call `ObjectTable.wake`."""

    object_id: bytes
    entry: Entry


class ScheduleSearch(Struct, frozen=True):
    """Effect: call `Reconstruction.start_search` soon. The delay lets one search cover many objects."""


class SearchLater(Struct, frozen=True):
    """Pass these objects to `Reconstruction.search_again` after a pause. A silent node may have their last copies."""

    object_ids: tuple[bytes, ...]


class SearchCopies(Struct, frozen=True):
    """Ask all nodes for copies, and pass the answer to `Reconstruction.on_searched`."""

    value_ids: tuple[bytes, ...]
    origins: tuple[bytes, ...]
    """The nodes that had the primary copies."""
    why: str


class CopyToOwner(Struct, frozen=True):
    """Fetch spare copies to the owner's node, if it has free space."""

    object_ids: tuple[bytes, ...]


class FreeValue(Struct, frozen=True):
    """Delete one value from the store of a node, with the copies that were made of it."""

    value_id: bytes
    node_id: bytes


class FreeEverywhere(Struct, frozen=True):
    """Delete all values of an object from all nodes."""

    object_id: bytes


class Differed(Struct, frozen=True):
    """Report that two attempts of a task have made different values."""

    task: TaskRecord
    outcome: Outcome


class Restart(Struct, frozen=True):
    """An argument of an unfinished task has changed: whatever its attempts have done so far must not count."""

    task: TaskRecord
    ends_worker: bool
    """The task's worker has borrowed the earlier value, and might give it to a later attempt."""


class Resume(Struct, frozen=True):
    """Start the next attempt of a rerun whose reply was discarded while a node was suspect."""

    task: TaskRecord


class Resubmit(Struct, frozen=True):
    """Run a finished task again, if `Reconstruction.on_submitting` agrees."""

    task: TaskRecord


class RestartGenerator(Struct, frozen=True):
    """A running generator has passed an item that is lost."""

    task: TaskRecord
    attempt: int


class Abandon(Struct, frozen=True):
    """Stop a rerun without resolving its results. It holds no arguments any more, so this goes to the front."""

    task: TaskRecord


Effect: TypeAlias = (
    Wake
    | ScheduleSearch
    | SearchLater
    | SearchCopies
    | CopyToOwner
    | FreeValue
    | FreeEverywhere
    | Differed
    | Restart
    | Resume
    | Resubmit
    | RestartGenerator
    | Abandon
)


class TaskResubmitter(Protocol):
    """An owner's tasks and actor calls. The logic calls only the two queries; the shell calls the rest for effects."""

    def find(self, task_id: bytes) -> TaskRecord | None:
        """The task, if it has not ended."""

    def will_yield(self, task: TaskRecord, object_id: bytes) -> bool:
        """Whether the current attempt of a generator has yet to reach an item that an earlier attempt yielded."""

    def has_delivered(self, task_id: bytes) -> bool:
        """Whether an unfinished task with a fixed number of returns has yielded some of them."""

    def resubmit(self, task: TaskRecord) -> None:
        """Queues a task. Its arguments are held already, and may be pending."""

    def restart_generator(self, task: TaskRecord, attempt: int) -> None:
        """Restarts a generator if this attempt still runs, or else lets it run to its end without a reader."""

    def abandon(self, task: TaskRecord) -> None:
        """Stops a task without resolving its results."""

    def restart(self, task: TaskRecord, ends_worker: bool) -> None:
        """Carries out `Restart`."""

    def resume(self, task: TaskRecord) -> None:
        """Carries out `Resume`."""
