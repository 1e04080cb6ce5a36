"""Sends a `numpy.memmap` to a cluster worker of a pool, so that a write reaches its file or raises.

Role: shell, a part of `pool_values.py` that imports numpy. The sender does not know where a call will run, so the
pickle has both the place in the file and the data.
"""

from __future__ import annotations

import mmap
import os
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import numpy as np


class MemmapCopy(np.memmap[Any, Any]):
    """The data of a memmap whose file this process cannot map."""

    def __array_finalize__(self, source: Any) -> None:
        super().__array_finalize__(source)
        self.filename = getattr(source, "filename", None)  # type: ignore[misc]

    def __setitem__(self, key: Any, value: Any) -> None:
        if not self.flags.writeable:
            raise ValueError(
                f"the numpy.memmap of {self.filename} is a read-only copy here, because its file is on another machine "
                "or has no name any more. Return the values as results, and write them in the program"
            )
        super().__setitem__(key, value)


def reduce_memmap(machine: Callable[[], str], array: Any) -> Any:
    if array.mode not in ("r", "r+", "w+") or not array.size:  # It shares no write with a file.
        return NotImplemented
    whole = array._mmap  # noqa: SLF001
    start = array.offset - array.offset % mmap.ALLOCATIONGRANULARITY
    offset = array.ctypes.data - np.frombuffer(whole, "B").ctypes.data
    path = str(array.filename)
    place = path, "r+" if array.flags.writeable else "r", start, len(whole), offset, array.strides
    return _load_memmap, (machine, _identity_of(machine(), path), place, np.asarray(array))


def _identity_of(machine: str, path: str) -> tuple[str, int, int] | None:
    with suppress(OSError):
        found = os.stat(path)
        return machine, found.st_dev, found.st_ino
    return None


def _load_memmap(machine: Callable[[], str], identity: object, place: tuple[Any, ...], data: Any) -> Any:
    path, mode, start, size_bytes, offset, strides = place
    if identity is None or identity != _identity_of(machine(), path):
        copy = data.view(MemmapCopy)
        copy.filename = path
        copy.setflags(write=False)
        return copy
    whole = np.memmap(path, "B", mode, start, size_bytes)
    array = np.ndarray.__new__(np.memmap, data.shape, data.dtype, whole, offset, strides)
    vars(array).update(vars(whole))
    return array
