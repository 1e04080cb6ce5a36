"""What the recovery logic asks of its shell: typed effects, and the interface to an owner's tasks.

Role: pure data. The shell carries out effects in order, one at a time. Events that an effect causes may queue more.
"""

from __future__ import annotations

from typing import Protocol, TypeAlias

from msgspec import Struct

from ftray.ownership.references import Entry
from ftray.tasks.records import TaskRecord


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

    object_ids: tuple[bytes, ...]
    origins: tuple[bytes, ...]
    """The nodes that had the primary copies."""
    why: str


class CopyToOwner(Struct, frozen=True):
    """Fetch spare copies to the owner's node, if it has free space."""

    object_ids: tuple[bytes, ...]


class FreeCopies(Struct, frozen=True):
    """Delete an object from the store of a node, or of all nodes if `node_id` is None."""

    object_id: bytes
    node_id: bytes | None


class Review(Struct, frozen=True):
    """Tell a node whether the objects for which its dead worker has stored values are located there."""

    object_ids: tuple[bytes, ...]
    node_id: bytes
    confirmed: bool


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
    | FreeCopies
    | Review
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

    def resubmit(self, task: TaskRecord) -> None:
        """Queues a task. Its arguments are held already, and may be pending."""

    def restart_generator(self, task: TaskRecord, attempt: int) -> None:
        """Restarts a generator if this attempt still runs, or else lets it run to its end without a reader."""

    def abandon(self, task: TaskRecord) -> None:
        """Stops a task without resolving its results."""
