"""The pickler of a durable actor's state: it chooses a reducer for each type, and puts the pickle together.

Role: shell. The result is one standard pickle: a prefix loads the actor's class and the table of views
(`memory_table.py`) into the first places of the memo, and the state's own pickle follows.
"""

from __future__ import annotations

import array
import gc
import operator
import pickle
import sys
from collections import OrderedDict
from collections.abc import Callable
from importlib import import_module
from io import BytesIO
from types import CellType, FunctionType, MappingProxyType, ModuleType
from typing import Any

from ftray.base.serialization.libraries import data_classes
from ftray.base.serialization.pickler import ValuePickler, context
from ftray.base.serialization.reductions import PROTOCOL, Call
from ftray.exceptions import SerializationError
from ftray.features.durable.pickling.memory_table import TABLE, Loss, MemoryTable
from ftray.features.durable.pickling.reductions import is_asyncio_primitive
from ftray.features.durable.pickling.sentinels import Sentinels
from ftray.features.durable.pickling.set_layouts import SetFinder

Reducer = Callable[[Any], Any]

SET_LAYOUTS = b"set layouts"
"""The prefix of a second pickle (`set_layouts.py`)."""
NEW_SET = pickle.EMPTY_SET + pickle.MEMOIZE
"""Every pickle with a set has these bytes."""
_STORE = pickle.MEMOIZE + pickle.POP
_NO_TABLE = pickle.NONE + _STORE
_TABLE_START = pickle.GLOBAL + b"pickle\nloads\n" + pickle.BINBYTES8
_TABLE_END = pickle.TUPLE1 + pickle.REDUCE + _STORE
_DICT_VIEWS: dict[type, Any] = {MappingProxyType: MappingProxyType} | {
    type(getattr(kind(), name)()): getattr(kind, name)
    for kind in (dict, OrderedDict)
    for name in ("keys", "values", "items")
}
"""The function that makes each type of view from its mapping."""


class StateTooLargeError(SerializationError):
    """A pickle has passed its limit."""


class _Sink:
    """Collects a pickle without copying its large parts, and stops at the limit."""

    __slots__ = ("parts", "room_bytes", "table")

    def __init__(self, table: MemoryTable) -> None:
        self.parts: list[Any] = []
        self.room_bytes = 0
        self.table = table

    def write(self, data: Any) -> None:
        if type(data) is pickle.PickleBuffer:
            data = data.raw()
        self.room_bytes -= len(data)
        if self.room_bytes < 0:
            raise StateTooLargeError
        if type(data) is bytearray:
            self.table.written[id(data)] = data
            data = bytes(data)
        self.parts.append(data)


class _ClassPickler(ValuePickler):
    """Pickles a class that goes by value. Loading replaces its methods, which must keep the actor's sentinels."""

    def __init__(self, file: BytesIO, sentinels: Sentinels) -> None:
        super().__init__(file)
        self._sentinels = sentinels

    def reducer_override(self, obj: Any) -> Any:
        reduced = self._sentinels.reduce(obj, in_class=True) if type(obj) in self._sentinels.kinds else NotImplemented
        return super().reducer_override(obj) if reduced is NotImplemented else reduced


class StatePickler(ValuePickler):
    """Pickles the states of one actor. `stand_in` is the function that stands for the actor's class."""

    def __init__(self, cls: type, stand_in: Callable[[], type], sentinels: Sentinels) -> None:
        self._table = MemoryTable()
        self._sink = _Sink(self._table)
        super().__init__(self._sink)
        self._start = b"".join(
            (
                pickle.PROTO,
                bytes([PROTOCOL]),
                pickle.GLOBAL,
                f"{stand_in.__module__}\n{stand_in.__name__}\n".encode(),
                pickle.EMPTY_TUPLE,
                pickle.REDUCE,
                _STORE,
            )
        )
        self.memo = self._first_memo = {id(cls): (0, cls), id(TABLE): (1, TABLE)}
        self._table_pickler = pickle.Pickler(self._sink, PROTOCOL)
        self._table_pickler.dispatch_table = self._table.reducers
        self._sentinels = sentinels
        self._known: dict[int, tuple[Any, Any]] = {id(operator.getitem): (operator.getitem, NotImplemented)}
        """Classes and their reductions, by identity."""
        self._reducers: dict[type, Reducer | None] = {Call: None}
        """The reducer of each type. None leaves a type to pickle."""
        self._cells: dict[int, tuple[CellType, CellType]] = {}
        self._sets = SetFinder()
        self.reduce_class: Callable[[bytes], Any] = lambda pickled: (pickle.loads, (pickled,))
        """Makes the reduction of a class that goes by value, from its own pickle."""

    def set_reducer(self, kind: type, reducer: Reducer) -> None:
        self._reducers[kind] = reducer

    @property
    def losses(self) -> list[Loss]:
        return self._table.losses

    # --- one state ---------------------------------------------------------------------------------------------------

    def dump_state(self, instance: Any, bytes_max: int) -> tuple[list[Any], list[Any]]:
        """The parts of the pickle, and the references in it. Sets `context.refs`. Call `release` afterwards."""
        sink = self._sink
        table = self._table
        refs: dict[Any, None] = {}
        context.refs = refs
        sink.room_bytes = bytes_max
        self.dump(instance)
        if table.unsure and table.missed_anchors():
            written = table.written
            self.release()
            table.written = written
            sink.room_bytes = bytes_max
            self.dump(instance)
        if not table.entries:
            if table.fixed:
                table.table()  # for its losses
            return [self._start, _NO_TABLE, *sink.parts], list(refs)
        state = sink.parts
        room_bytes = sink.room_bytes
        sink.parts = []
        try:
            self._table_pickler.dump(table.table())
        finally:
            self._table_pickler.memo = {}
        size = (room_bytes - sink.room_bytes).to_bytes(8, "little")
        return [self._start, _TABLE_START, size, *sink.parts, _TABLE_END, *state], list(refs)

    def dump_set_layouts(self, state: list[Any]) -> list[Any]:
        """Returns the parts of a second pickle, which continues the memo of the state's. It has no parts if the state
        has no sets, or no room for their layouts."""
        sink = self._sink
        if not any(type(part) is bytes and NEW_SET in part for part in state):
            return []
        layouts = self._sets.layouts_in(self, sum(map(len, state)))
        sink.parts = []
        try:
            if layouts:
                self.dump(layouts)
        except StateTooLargeError:
            text = "has another order after a restart, because the state is too large to save that"
            self.losses.append(Loss(layouts[0][0], f"{text}. Do not depend on it with checkpoint_every."))
            return []
        return [SET_LAYOUTS, *sink.parts] if layouts else []

    def release(self) -> None:
        """Drops all references to the state."""
        self._sink.parts.clear()
        self.memo = self._first_memo  # `clear_memo` keeps the table at the largest size it ever had
        self.globals_ref.clear()
        self._cells.clear()
        self._sets.listed.clear()
        self._table.clear()

    # --- one object --------------------------------------------------------------------------------------------------

    def reducer_override(self, obj: Any) -> Any:
        try:
            reducer = self._reducers[type(obj)]
        except KeyError:
            reducer = self._reducers[type(obj)] = self._reducer_for(type(obj))
        return NotImplemented if reducer is None else reducer(obj)

    def _reducer_for(self, kind: type) -> Reducer | None:
        if kind is memoryview:
            return self._reduce_memoryview
        if kind in _DICT_VIEWS:
            return self._reduce_dict_view
        if kind is array.array:
            return self._reduce_anchor
        self._data_classes = data_classes()
        if kind not in self.dispatch_table and not issubclass(kind, type):
            if is_asyncio_primitive(kind):
                from ftray.features.durable.pickling.asyncio_primitives import for_restart  # asyncio is slow to import

                return for_restart
            if reducer := self._library_reducer(kind):
                return reducer
            self._sentinels.learn(kind)
            self._reducers.update(dict.fromkeys(self._sentinels.kinds - self.dispatch_table.keys(), self._reduce_empty))
            if kind in self._sentinels.kinds:
                return self._reduce_empty
        is_callable = any("__call__" in vars(base) for base in kind.__mro__)
        special = is_callable or issubclass(kind, (ModuleType, BaseException, *self._data_classes))
        return self._reduce_as_value if special else None

    def _library_reducer(self, kind: type) -> Reducer | None:
        packages = {str(base.__module__).partition(".")[0] for base in kind.__mro__}
        for package in sorted(packages & {"numpy", "pandas", "torch"} & sys.modules.keys()):
            module = import_module(f"ftray.features.durable.pickling.{package}_views")
            reducer: Reducer | None = module.Reducers(self._table).reducer_for(kind)
            if reducer is not None:
                return reducer
        return None

    def _reduce_as_value(self, obj: Any) -> Any:
        known = self._known.get(id(obj))
        if known is not None:
            return known[1]
        reduced = super().reducer_override(obj)
        if isinstance(obj, type):
            if type(reduced) is tuple and len(reduced) > 2:  # by value
                reduced = self.reduce_class(self._dump_class(obj))
            self._known[id(obj)] = obj, reduced
        elif type(obj) is FunctionType and obj.__closure__ and type(reduced) is tuple:
            reduced = self._with_shared_cells(obj.__closure__, reduced)
        return reduced

    def _with_shared_cells(self, closure: tuple[CellType, ...], reduced: tuple[Any, ...]) -> tuple[Any, ...]:
        """Makes the closures in a state share their cells. cloudpickle creates each function with empty cells of its
        own, so closures would stop sharing variables."""
        make, arguments, *rest = reduced
        cells = self._cells

        def shared(argument: Any) -> Any:
            if type(argument) is not tuple or not argument or type(argument[0]) is not CellType:
                return argument
            return tuple(cells.setdefault(id(cell), (cell, empty))[1] for cell, empty in zip(closure, argument))

        return make, tuple(map(shared, arguments)), *rest

    def _dump_class(self, cls: type) -> bytes:
        """Pickles a class by value. References in the class are pickled out of band."""
        outer, context.refs = context.refs, None
        try:
            _ClassPickler(file := BytesIO(), self._sentinels).dump(cls)
            return file.getvalue()
        finally:
            context.refs = outer

    def _reduce_empty(self, obj: Any) -> Any:
        reduced = self._sentinels.reduce(obj)
        return self._reduce_as_value(obj) if reduced is NotImplemented and callable(obj) else reduced

    def _reduce_memoryview(self, view: memoryview) -> Any:
        reduced = self._table.reduce_memoryview(view)
        return super().reducer_override(view) if reduced is NotImplemented else reduced

    def _reduce_anchor(self, root: Any) -> Any:
        self._table.written[id(root)] = root
        return NotImplemented

    def _reduce_dict_view(self, view: Any) -> Any:
        """Reduces a view of a dict, which cloudpickle would turn into a view of a copy."""
        (mapping,) = gc.get_referents(view)
        return _DICT_VIEWS[type(view)], (mapping,)
