"""The tasks that take the place of Dask's own in a shuffle of frames (`frame_shuffles.py`).

Role: runs in workers. Each is a node's `run`. Dask's functions still decide where a row goes, and they do all the work
for a frame that is not packed (`packed_rows.py`).
"""

from __future__ import annotations

from collections.abc import Callable, Container
from dataclasses import dataclass
from typing import Any

import numpy as np
import pandas as pd
from dask.dataframe.dispatch import group_split_dispatch

from ftray.util.dask.graph import Key
from ftray.util.dask.packed_rows import pack_groups, unpacked

PIECE_CELLS_MAX = 100_000
"""For larger pieces, the copies that packing makes cost more than pandas does."""
COLUMNS_PER_PIECE_MAX = 8
"""Packing costs time for each column of a frame, and saves time for each of its pieces."""


@dataclass(slots=True)
class Split:
    """Splits a partition for one stage of a shuffle by tasks. `function` is Dask's, and `args` follow the frame."""

    function: Callable[..., Any]
    source: Key
    args: tuple[Any, ...]
    store: Key
    numbers: list[int]
    """The groups that have readers."""

    def __call__(self, values: dict[Key, Any]) -> None:
        frame = values[self.source]
        groups = self.function(_PackedWhenSplit(frame) if type(frame) is pd.DataFrame else frame, *self.args)
        values[self.store].append_chunks({number: groups[number] for number in self.numbers})


@dataclass(slots=True)
class Concat:
    """Joins the pieces of one group. `function` is Dask's, and `args` follow the list of frames."""

    function: Callable[..., Any]
    args: tuple[Any, ...]
    store: Key
    number: int

    def __call__(self, values: dict[Key, Any]) -> Any:
        pieces = values[self.store].received[self.number]
        # Dask ignores empty pieces too, unless there are no others.
        return self.function(unpacked([piece for piece in pieces if len(piece)] or pieces[:1]), *self.args)


@dataclass(slots=True)
class Append:
    """Writes a partition to the store of a disk shuffle. `column` has each row's output partition."""

    function: Callable[..., Any]
    source: Key
    column: str
    partitions: Container[int]
    store: Key

    def __call__(self, values: dict[Key, Any]) -> None:
        frame = values[self.source]
        store = values[self.store]
        pieces = None
        if type(frame) is pd.DataFrame and _are_group_numbers(numbers := frame[self.column]):
            pieces = _packed(frame, numbers, int(numbers.max()) + 1, ignore_index=False)
        if pieces is None:
            self.function(frame, self.column, self.partitions, store)
        else:
            store.append_chunks({at: piece for at, piece in pieces.items() if len(piece) and at in self.partitions})


@dataclass(slots=True)
class _PackedWhenSplit:
    """A frame as Dask's `shuffle_group` needs it: that reads a column, and passes the frame to a dispatcher."""

    frame: Any

    def __getitem__(self, columns: Any) -> Any:
        return self.frame[columns]


def _split(wrapped: _PackedWhenSplit, numbers: Any, groups: int, ignore_index: bool = False) -> Any:
    frame = wrapped.frame
    pieces = _packed(frame, numbers, groups, ignore_index) if frame.size <= PIECE_CELLS_MAX * groups else None
    return pieces or group_split_dispatch(frame, numbers, groups, ignore_index=ignore_index)


group_split_dispatch.register(_PackedWhenSplit, _split)


def _are_group_numbers(column: Any) -> bool:
    are_integers = column.ndim == 1 and isinstance(column.dtype, np.dtype) and column.dtype.kind in "iu"
    return bool(are_integers and len(column) and column.min() >= 0)


def _packed(frame: Any, numbers: Any, groups: int, ignore_index: bool) -> dict[int, Any] | None:
    if len(frame.columns) > COLUMNS_PER_PIECE_MAX * groups:
        return None
    pieces = pack_groups(frame, numbers, groups, ignore_index)
    return None if pieces is None else dict(enumerate(pieces))
