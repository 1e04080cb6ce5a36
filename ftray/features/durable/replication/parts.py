"""A durable actor's state as a list of small parts: a snapshot, then log entries.

Role: pure. Replicas store and send parts as they are, so none of their steps takes longer for a large state.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

PART_BYTES = 60 << 10
PART_OVERHEAD_BYTES = 100
"""The memory that a part takes besides its data."""
STARTS_SNAPSHOT = 1
"""The flag of a part that replaces all earlier ones."""
CONTINUES = 2
"""The flag of a part whose snapshot or entry continues in the next part."""

type Part = tuple[int, bytes | bytearray | memoryview]
"""A part's flags and its data."""


def split(data: bytes, is_snapshot: bool) -> list[Part]:
    first = STARTS_SNAPSHOT if is_snapshot else 0
    if len(data) <= PART_BYTES:
        return [(first, data)]
    view = memoryview(data)
    last = len(data) - PART_BYTES
    return [
        ((0 if at else first) | (CONTINUES if at < last else 0), view[at : at + PART_BYTES])
        for at in range(0, len(data), PART_BYTES)
    ]


def size_of(parts: Iterable[Part]) -> int:
    """The memory that the parts take. They take slightly less in a file."""
    return sum(len(data) + PART_OVERHEAD_BYTES for _, data in parts)


def numbered(parts: list[Part], number: int) -> Iterator[tuple[Part, int]]:
    """The parts of a commit. The last has its number, which makes all take effect, and the others have 0."""
    for index, part in enumerate(parts, 1):
        yield part, number if index == len(parts) else 0


def join(parts: Iterable[Part]) -> list[bytes]:
    """The snapshot and the entries."""
    entries = []
    pieces = []
    for flags, data in parts:
        pieces.append(data)
        if not flags & CONTINUES:
            entries.append(b"".join(pieces))
            pieces = []
    return entries
