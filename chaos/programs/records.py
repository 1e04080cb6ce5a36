"""What is known about one run of a program, and what the judge says about it.

Role: logic.
"""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from typing import Literal

import msgspec

Job = Literal["earlier", "first", "resumed"]
"""The jobs that share a checkpoint directory, in their order. Faults are aimed at the one called "first"."""


class Statement(msgspec.Struct, frozen=True):
    """The state of an account."""

    balance: int
    entries: tuple[tuple[int, int], ...]
    """The id and the amount of each deposit, in the order of booking. The amount is negative for the sender."""
    receipts: dict[int, int] = {}
    """For each deposit whose result the sender has read, its position in the receiver's entries."""


class Outcome(msgspec.Struct, frozen=True, omit_defaults=True):
    """What a read gave: the digest of a value, the ids that an actor remembers, statements, or an exception."""

    step: int
    value: str = ""
    history: tuple[int, ...] | None = None
    error: str = ""
    """The name of the exception's type; for a `TaskError`, of its innermost cause."""
    text: str = ""
    aborted: bool = False
    """The step was no read, and its exception ended the program."""
    statements: tuple[Statement, ...] = ()


class Run(msgspec.Struct, frozen=True, omit_defaults=True):
    """A task, a constructor or a method has begun to run."""

    step: int
    attempt: int = 0
    worker: str = ""
    node: str = ""
    incarnation: int = -1
    """The attempt number of the actor's constructor, if this is a run of a method."""
    sequence: int = -1
    """How many calls the instance had begun before, if this is a run of a method."""


Standing = Literal["counts", "overtaken", "given up", "unknown"]
"""What an attempt is to the owner of its task. One that a backup has overtaken counts again if the backup fails."""


class ProgressEvent(msgspec.Struct, frozen=True):
    """An attempt begins or ends a call of `load_progress` or `save_progress`, or is done with them."""

    what: Literal["loading", "loaded", "saving", "saved", "done"]
    step: int
    task: str
    """The task's id, and the position of the call in its batch."""
    attempt: str
    """The attempt's number and its worker."""
    value: str = ""
    """The name of the value, which no other has."""
    standing: Standing = "unknown"


class FaultSummary(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The faults that overlapped a program. The driver and its node survive them, unless `driver_lost`."""

    worker_kills: int = 0
    """Processes of workers and actors that were killed on nodes that lived on."""
    memory_kills: int = 0
    """How many of `worker_kills` were by the memory monitor."""
    node_deaths: int = 0
    """Kills, power losses, silences long enough to be declared dead, and drains that ended before all had moved."""
    drains: int = 0
    silences: int = 0
    """Times that a node became suspect and came back: one for each node that a freeze, outage or partition hid."""
    disk_full: int = 0
    corruptions: int = 0
    """Spill files that were damaged or removed."""
    head_faults: int = 0
    drain_deadline_s: float = 0.0
    """The least time that a drain gave to running tasks. With 0, any of them may have been ended."""
    dead_nodes: tuple[str, ...] | None = None
    """The ids (hex) of the nodes in `node_deaths`, if known. The verdict is stricter with them."""

    driver_lost: bool = False
    """The driver or its node was killed, so the program may have stopped at any step."""
    stalls: int = 0
    """Freezes and delays that can make a task exceed its timeout. Any real machine has some."""
    outages: int | None = None
    """How many faults have hit nodes, networks or disks, if known: a power loss is a death and a silence."""
    stable_nodes_served: bool = False
    """Whether it is known that no stable node was lost, and that each could take copies until the last loss of
    another."""
    simultaneous: int = 0
    """The number of deaths, drains and silences that happened at the same instant as another of their sort, in one
    fault."""
    lacked_copies: bool = False
    """Whether a result has become ready "with the copies that it has", after 10 s with unreachable nodes."""

    @property
    def may_lose_all_copies(self) -> bool:
        """Whether a node died while another may not have held, or could not offer, the second copy of something."""
        if self.stable_nodes_served:
            return False
        outages = self.outages
        if outages is None:
            outages = self.node_deaths + self.silences + self.head_faults + self.disk_full + self.corruptions
        return self.node_deaths > 1 or (self.node_deaths == 1 and outages > 1)

    @property
    def total(self) -> int:
        lost = self.worker_kills + self.node_deaths + self.corruptions + self.driver_lost
        return lost + self.drains + self.silences + self.disk_full + self.head_faults

    @property
    def in_turn(self) -> int:
        """How many of all faults can interrupt one process after another."""
        return self.total - self.simultaneous


class Violation(msgspec.Struct, frozen=True):
    kind: Literal["value", "error", "missing", "runs", "order", "state", "deposit", "progress"]
    step: int
    message: str
    error: str = ""
    """A detail that tells violations of one kind apart. For the kind `error`, the name of its type; for `deposit` and
    `progress`, what is wrong, such as `lost`."""

    @property
    def signature(self) -> tuple[str, str]:
        """Equal for violations that are alike, so that shrinking does not turn one defect into another."""
        return self.kind, self.error

    def __str__(self) -> str:
        return f"step {self.step}: {self.message}"


def balances_text(balances: Sequence[int]) -> str:
    return f"the balances {' + '.join(map(str, balances))} = {sum(balances)}"


def digest(value: object) -> str:
    """The length and checksum of bytes, or of the concatenation of a list of them."""
    pieces: Sequence[object] = value if isinstance(value, list) else [value]
    if value == [None]:  # the end of a generator that had no items left
        pieces = ()
    size = checksum = 0
    for piece in pieces:
        if not isinstance(piece, bytes):
            return f"a {type(piece).__name__}"
        size = size + len(piece)
        checksum = zlib.crc32(piece, checksum)
    return f"{size}:{checksum:08x}"
