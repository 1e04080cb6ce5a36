"""One replica's copy of a durable actor's state, and the rules for trusting, keeping and repairing a copy.

Role: pure.

Rules
- A copy changes only by whole commits. A writer's first one replaces it; one that dies halfway leaves it intact.
- The fence never falls. A reader or writer below it is refused.
- A copy may be dropped only if no record, present or future, can name it.
"""

from __future__ import annotations

from collections.abc import Callable

from ftray.features.durable.replication.parts import PART_BYTES, PART_OVERHEAD_BYTES, STARTS_SNAPSHOT, Part
from ftray.gcs.state.replica_records import ReplicaSet

NODES_WANTED = 2
SUPERSEDED = "a later incarnation of the actor has taken over its state"
type Tag = tuple[bytes, int]
"""A writer's rank, and the serial of its link."""
NO_TAG: Tag = (b"", 0)


class Copy:
    __slots__ = (
        "_staged", "_staged_bytes", "actor_id", "copy_id", "fence", "may_recover", "number", "parts", "problem",
        "size_bytes", "tag",
    )  # fmt: skip

    def __init__(self, actor_id: bytes, copy_id: bytes) -> None:
        self.actor_id = actor_id
        self.copy_id = copy_id
        self.fence = self.tag = NO_TAG
        """`fence` is the highest tag that was admitted, and `tag` is that of the writer of the parts."""
        self.parts: list[Part] = []
        self.number = 0
        """The writer's number for the last commit."""
        self.size_bytes = 0
        self.problem = ""
        """Why the copy's file could not be read."""
        self.may_recover = False
        self._staged: list[Part] = []
        self._staged_bytes = 0

    def admit(self, tag: Tag) -> bool:
        """Raises the fence for a reader or writer, which then excludes all earlier ones. False if it is too low."""
        if tag < self.fence:
            return False
        self.fence = tag
        self.abort()
        return True

    def recover(self, read: Copy) -> None:
        """Takes the content of its file, which could not be read before."""
        self.copy_id = read.copy_id
        self.tag = read.tag
        self.fence = max(self.fence, read.fence)
        self.parts = read.parts
        self.number = read.number
        self.size_bytes = read.size_bytes
        self.problem = ""
        self.may_recover = False

    def abort(self) -> None:
        """Discards an incomplete commit."""
        self._staged = []
        self._staged_bytes = 0

    @property
    def needed_bytes(self) -> int:
        """The copy's size once the incomplete commit has taken effect, or its present size if that is larger."""
        if self._staged and self._staged[0][0] & STARTS_SNAPSHOT:
            return max(self.size_bytes, self._staged_bytes)
        return self.size_bytes + self._staged_bytes

    @property
    def used_bytes(self) -> int:
        """The memory that the copy and its incomplete commit take now."""
        return self.size_bytes + self._staged_bytes

    def stage(self, flags: int, data: bytes | bytearray | memoryview) -> None:
        """Adds a part of the admitted writer's next commit. Raises ValueError if it is out of place."""
        if bool(flags & STARTS_SNAPSHOT) == bool(self._staged) and (self._staged or self.tag != self.fence):
            raise ValueError("a writer must begin with a snapshot, and a snapshot must begin a commit")
        if len(data) > PART_BYTES:
            raise ValueError(f"a part has {len(data)} bytes, more than {PART_BYTES}")
        if self.tag != self.fence and (at := len(self._staged)) < len(self.parts) and self.parts[at][1] == data:
            data = self.parts[at][1]  # A new writer mostly sends what is here, which then takes no further memory.
        self._staged.append((flags, data))
        self._staged_bytes += len(data) + PART_OVERHEAD_BYTES

    def commit(self, number: int) -> list[Part]:
        """Makes the staged parts take effect, and returns them. Raises ValueError as `stage` does."""
        staged = self._staged
        if staged and staged[0][0] & STARTS_SNAPSHOT:
            self.parts = staged.copy()
            self.size_bytes = self._staged_bytes
            self.tag = self.fence
            self.problem = ""
            self.may_recover = False
        elif self.tag != self.fence:
            raise ValueError("a writer must begin with a snapshot")
        else:
            self.parts += staged
            self.size_bytes += self._staged_bytes
        self.number = number
        self._staged = []
        self._staged_bytes = 0
        return staged


def is_current(copy_id: bytes, tag: Tag, replicas: ReplicaSet) -> bool:
    """Whether a copy has every commit that was acknowledged, given the newest record.

    A later tag is that of a writer which has no record yet, or of a new link of the same one. Each began with all that
    had been acknowledged.
    """
    return any(each.copy_id == copy_id and tag >= (replicas.rank, each.serial) for each in replicas.members)


def is_obsolete(copy: Copy, replicas: ReplicaSet | None) -> bool:
    """Whether a copy that nobody writes can be dropped. The record may be out of date."""
    if replicas is None or copy.may_recover:
        return False
    if copy.problem:
        return b"" < copy.fence[0] <= replicas.rank  # It explains a loss until a reader has gone on.
    return copy.tag < (replicas.rank, replicas.floor) and all(x.copy_id != copy.copy_id for x in replicas.members)


def lacks_nodes(replicas: ReplicaSet, stays: Callable[[bytes], bool]) -> bool:
    """Whether the loss of one more node could lose the state."""
    return sum(stays(each.node_id) for each in replicas.members) < NODES_WANTED
