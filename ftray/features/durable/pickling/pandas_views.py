"""Restores pandas' record of which objects share memory only until one of them is written (copy-on-write).

Role: shell, a part of the state's pickler. A slice or shallow copy of a frame shares its arrays, and so do the loaded
ones. Pickle drops the record, and without it a write to one frame would change the other.

Rejected: saving pandas' arrays as copies (a frame over an array of the state would no longer see that array's changes).
"""

from __future__ import annotations

import operator
import sys
from collections.abc import Callable
from typing import Any

from ftray.base.serialization.reductions import PROTOCOL, Call
from ftray.features.durable.pickling.memory_table import MemoryTable
from ftray.features.durable.pickling.reductions import followed_by, method


class Reducers:
    def __init__(self, table: MemoryTable) -> None:
        self._table = table
        self._pandas = pandas = sys.modules["pandas"]
        self._always = int(pandas.__version__.partition(".")[0]) >= 3

    def reducer_for(self, kind: type) -> Callable[[Any], Any] | None:
        if issubclass(kind, self._pandas.Index):
            return self._reduce_index
        return self._reduce_manager if kind.__name__ in ("BlockManager", "SingleBlockManager") else None

    def _reduce_manager(self, manager: Any) -> Any:
        steps: list[Call] = []
        for position, block in enumerate(manager.blocks):
            if record := self._record(block.values, getattr(block, "refs", None)):
                loaded = Call(operator.getitem, Call(getattr, manager, "blocks"), position)
                steps += Call(setattr, loaded, "refs", record), method(record, "add_reference", loaded)
        return followed_by(manager.__reduce_ex__(PROTOCOL), manager, steps) if steps else NotImplemented

    def _reduce_index(self, index: Any) -> Any:
        if not (record := self._record(vars(index).get("_data"), vars(index).get("_references"))):
            return NotImplemented
        steps = [Call(setattr, index, "_references", record), method(record, "add_index_reference", index)]
        return followed_by(index.__reduce_ex__(PROTOCOL), index, steps)

    def _record(self, values: Any, references: Any) -> Call | None:
        """Returns an object that loads as pandas' record of these values, or None if no other pandas object shares
        them."""
        if references is None or not references.has_reference():
            return None
        if not self._always and self._pandas.get_option("mode.copy_on_write") is not True:
            return None
        self._table.lazy.add(id(getattr(values, "_ndarray", values)))
        record: Call = self._table.stand_ins.setdefault(id(references), (references, Call(type(references))))[1]
        return record
