"""Chooses which of a task's many returns become slices of one container, and writes it.

Role: shell, in workers. Returns with references, large ones and tiny ones are sent as usual. A tiny return beside much
larger ones is often a summary that outlives them, and would make its node trim the container.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

from ftray.base.serialization.codec import HUGE_BYTES, Serialized
from ftray.base.wire.task_messages import SLICED, SLICES_MIN
from ftray.store.containers import checksums_in, container_bytes, parts_of

TINY_BYTES = 256
"""About the size of a pointer."""
TINY_FACTOR = 16
"""A return that is so many times smaller than the mean is tiny too."""
TOTAL_FACTOR, SLICE_FACTOR, RERUN_FACTOR = 2, 16, 64
"""In multiples of `inline_bytes_max`: the least that all slices have together, the most that one has, and the most that
a rerun puts into the container in case that it was a slice before."""


class Container(Serialized):
    """The packed form of a container."""

    returns: Sequence[Serialized | None] = ()
    first_part: bytes = b""
    """The part with the table, once the container has been written."""

    def checksums(self) -> Sequence[int]:
        """The checksum of each return. It is also the digest of a return without arbitrary bytes."""
        return checksums_in(self.first_part or bytes(self.chunks()[0]))

    def _parts(self) -> Iterator[tuple[int, bytes]]:
        return parts_of((b"" if each is None else each.to_bytes() for each in self.returns), len(self.returns))

    def write_into(
        self, target: memoryview, write_huge: Callable[[int, bytes | memoryview], None] | None = None
    ) -> None:
        for offset, data in self._parts():
            if write_huge is not None and len(data) >= HUGE_BYTES:
                write_huge(offset, data)
            else:
                target[offset : offset + len(data)] = data
        self.first_part = data

    def chunks(self) -> list[bytes | memoryview]:
        *rest, first = (data for _, data in self._parts())
        self.first_part = first
        return [first, *rest]


def slice_returns(returns: list[Serialized], mode: int, inline_bytes_max: int) -> tuple[set[int], Container | None]:
    """The indexes of the returns that are slices, and their container. `mode` is `PushTask.slices`."""
    sizes = {i: x.size for i, x in enumerate(returns) if not x.refs and x.size <= SLICE_FACTOR * inline_bytes_max}
    tiny_bytes = max(TINY_BYTES, sum(sizes.values()) // (TINY_FACTOR * len(returns)))
    sliced = stored = {index for index, size in sizes.items() if size > tiny_bytes}
    if mode == SLICED:
        stored = {i for i, x in enumerate(returns) if not x.refs and x.size <= RERUN_FACTOR * inline_bytes_max}
    elif len(sliced) < SLICES_MIN or sum(sizes[index] for index in sliced) <= TOTAL_FACTOR * inline_bytes_max:
        return set(), None
    contents = [each if index in stored else None for index, each in enumerate(returns)]
    size = container_bytes([0 if each is None else each.size for each in contents])
    return sliced, Container(b"", (), (), size, returns=contents)
