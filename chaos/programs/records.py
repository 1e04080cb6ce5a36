"""What is known about one run of a program, and what the judge says about it.

Role: logic.
"""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from typing import Literal

import msgspec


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
