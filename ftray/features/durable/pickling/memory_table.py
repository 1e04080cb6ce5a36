"""Keeps arrays, tensors and memoryviews that share memory as views of one block.

Role: shell, a part of the state's pickler; it reads memory by address.

What overlaps is known only when the whole state has been seen. So the state's pickle has `table[i]` in place of each
view. The table is pickled afterwards, and put in front.

Rules
- Views whose addresses overlap form a group, which is loaded into one block. Any other view is saved alone.
- A group costs no more than copies of its views would. If it has larger gaps, only the elements are saved.
- Some memory is saved by the state's own pickle, such as a bytearray. It is an *anchor*: views refer to it directly.

Rejected: saving each view's base (it may be huge, and is unknown across libraries); a second pass over the state once
the groups are known (twice the cost); a format of our own (it would need a loader of its own).
"""

from __future__ import annotations

import array
import copyreg
import operator
import sys
from bisect import bisect_left
from collections.abc import Callable, Iterator
from itertools import islice
from math import prod
from pickle import PickleBuffer
from typing import Any, NamedTuple

from ftray.base.origins import loaded_attribute
from ftray.base.serialization.reductions import Call
from ftray.features.durable.pickling.reductions import Reduced, method

TABLE = object()
"""A placeholder for the table of views. The pickler's memo has it from the start."""
LARGE_BYTES = 64 << 10
"""From this size on, the pickler hands a bytearray to its file as it is."""
ALIGNMENT_MAX = 16
PAIRS_MAX = 100
_CASTS = frozenset("cbBhHiIlLqQnNfd?")

Shape = tuple[int, ...]


class Loss(NamedTuple):
    """Something about `value` that a restart loses. `text` follows its path, and has `{}` for that of `other`."""

    value: Any
    text: str
    other: Any = None


class View:
    """Elements in memory, which `value` keeps alive. Strides are in bytes."""

    __slots__ = ("address", "end", "item_bytes", "shape", "start", "strides", "value", "writable")

    def __init__(
        self,
        value: Any,
        address: int,
        shape: Shape,
        strides: Shape,
        item_bytes: int,
        writable: bool,
        contiguous_bytes: int | None = None,
    ) -> None:
        self.value = value
        self.address = address
        self.shape = shape
        self.strides = strides
        self.item_bytes = item_bytes
        self.writable = writable
        if contiguous_bytes is not None:
            self.start = address
            self.end = address + contiguous_bytes
            return
        start = address
        end = address + item_bytes
        for count, stride in zip(shape, strides):
            if stride < 0:
                start += (count - 1) * stride
            else:
                end += (count - 1) * stride
        self.start, self.end = (address, address) if 0 in shape else (start, end)

    @property
    def size_bytes(self) -> int:
        return prod(self.shape) * self.item_bytes

    def alone(self) -> Any:
        """Returns an object that loads as the value, with memory of its own."""
        raise NotImplementedError

    def within(self, block: Block, offset: int) -> tuple[Any, ...]:
        """The value's reduction, with its first element at `offset` of the block."""
        raise NotImplementedError

    def as_buffer(self) -> Any:
        """The value, if it loads as a writable buffer with the bytes from `start` to `end`; else None."""
        return None

    def elements(self) -> Any:
        """A numpy array of the raw elements. Repeated dimensions have one item."""
        from ftray.base.serialization.memory import view_at

        shape = tuple(count if stride else 1 for count, stride in zip(self.shape, self.strides))
        memory = view_at(self.start, self.end - self.start, self.value)
        offset = self.address - self.start
        return sys.modules["numpy"].ndarray(shape, f"V{self.item_bytes}", memory, offset, self.strides)


class Block:
    """Memory that several views share. Each library wraps it once, and keeps its wrapper in `forms`."""

    __slots__ = ("buffer", "data", "forms")

    def __init__(self, buffer: Any, data: memoryview | None = None) -> None:
        self.buffer = buffer
        """An object that loads as the memory."""
        self.data = data
        """The bytes, if all views are of one kind, which may then load them in its own way."""
        self.forms: dict[str, Any] = {}


class _Bytes(View):
    """A contiguous memoryview."""

    __slots__ = ()

    def __init__(self, view: memoryview) -> None:
        from ftray.base.serialization.memory import address_of

        super().__init__(view, address_of(view), (view.nbytes,), (1,), 1, not view.readonly)

    def alone(self) -> Any:
        return Reduced(self.within(Block(bytearray(self.value) if self.writable else bytes(self.value)), 0))

    def within(self, block: Block, offset: int) -> tuple[Any, ...]:
        view = self.value
        whole = method(Call(memoryview, block.buffer), "cast", "B")
        part = Call(operator.getitem, whole, slice(offset, offset + view.nbytes))
        cast = method(part, "cast", view.format, view.shape)
        return memoryview, (cast if self.writable else method(cast, "toreadonly"),)


def root_of(value: Any) -> Any:
    """The object that owns the memory of an array or memoryview, as far as it is known."""
    while True:
        base = value.obj if type(value) is memoryview else getattr(value, "base", None)
        if base is None or base is value:
            return value
        value = base


def _count_with_one_referrer() -> int:
    referrer = [bytearray()]
    root = referrer[0]
    return sys.getrefcount(root)


SINGLE_REFERRER_COUNT = _count_with_one_referrer()
"""The reference count of a local variable's value to which one other object refers."""


class MemoryTable:
    """Collects the views of one state at a time."""

    def __init__(self) -> None:
        self.arrays: tuple[Callable[[Any], tuple[int, int]], Callable[[Any], View]] | None = None
        """The bounds and the view of an entry that is a numpy array."""
        self.reducers: dict[type, Callable[[Any], Any]] = dict(copyreg.dispatch_table)
        """The reducers that the table is pickled with."""
        self._reset()

    def clear(self) -> None:
        if self.entries or self.written or self.fixed or self.losses or self.stand_ins or self.shares:
            self._reset()

    def _reset(self) -> None:
        self.entries: list[Any] = []
        """Views, and numpy arrays that are best saved by numpy if they share nothing."""
        self.anchors: dict[int, Block] = {}
        """The block of each anchor, by the id of its root."""
        self.written: dict[int, Any] = {}
        """Roots that are known to be in the state's own pickle, by id."""
        self.unsure: list[Any] = []
        """Roots whose views have been added without knowing whether the state has the root too."""
        self.fixed: list[Any] = []
        """Memory that the state's own pickle saves, in the form of entries. An overlap with anything else is lost."""
        self.lazy: set[int] = set()
        """Ids of values that may share memory only until one is written."""
        self.losses: list[Loss] = []
        self.stand_ins: dict[Any, Any] = {}
        """The objects that a library's reducer has already met in this state."""
        self.shares = False
        """Whether any entry may share memory."""

    def add(self, view: View) -> tuple[Any, ...]:
        """The reduction that stands for the view."""
        self.shares = True
        self.entries.append(view)
        return operator.getitem, (TABLE, len(self.entries) - 1)

    def add_fixed(self, view: View) -> None:
        self.shares = True
        self.fixed.append(view)

    def missed_anchors(self) -> bool:
        """Whether a root came after its views. The state must then be pickled again, with `written` as it is now."""
        return not self.written.keys().isdisjoint(map(id, self.unsure))

    # --- anchors -----------------------------------------------------------------------------------------------------

    def anchor_of(self, value: Any) -> tuple[Block, int] | None:
        """The bytearray or `array.array` under a view and its address, if the state may have that object too.

        The pickler does not report bytearrays. A large one is seen when it is written, and a small one is saved whole
        if anything but the view refers to it.
        """
        root = root_of(value)
        if type(root) is not bytearray and type(root) is not array.array:
            return None
        if id(root) not in self.anchors:
            if sys.getrefcount(root) <= SINGLE_REFERRER_COUNT:
                return None
            if memoryview(root).nbytes >= LARGE_BYTES and id(root) not in self.written:
                self.unsure.append(root)
                return None
            self.anchors[id(root)] = Block(root)
            self.add_fixed(_Bytes(memoryview(root)))
        from ftray.base.serialization.memory import address_of

        return self.anchors[id(root)], address_of(root)

    def reduce_memoryview(self, view: memoryview) -> Any:
        """Reduces a memoryview, or returns NotImplemented for one that cannot be rebuilt."""
        if not view.nbytes:
            return NotImplemented
        self.note_foreign(view, not view.readonly)
        if not view.c_contiguous or view.format not in _CASTS:
            if type(root_of(view)) is not bytes:
                text = "is a memoryview with gaps or a compound format, and is a read-only copy after a restart"
                self.losses.append(Loss(view, f"{text}. Use a numpy array, or create the view where it is needed."))
            return NotImplemented
        entry = _Bytes(view)
        if anchor := self.anchor_of(view):
            return entry.within(anchor[0], entry.address - anchor[1])
        return self.add(entry)

    def note_foreign(self, value: Any, writable: bool) -> None:
        """Reports a view of memory that a file or another process may share."""
        if writable and type(root_of(value)).__name__ == "mmap":
            text = "is a view of shared or mapped memory, and is a private copy after a restart"
            self.losses.append(Loss(value, f"{text}. Leave it out in `__getstate__`, and map it in `__setstate__`."))

    # --- the table ---------------------------------------------------------------------------------------------------

    def table(self) -> list[Any]:
        """Returns the objects that load as the table, followed by the calls that fill its blocks."""
        table = list(self.entries)
        steps = list[Call]()
        if not self.shares:
            return table
        entries = [*table, *self.fixed]
        view_of: Any = self.arrays and self.arrays[1]
        for indexes in self._groups(entries):
            views = [x if isinstance(x := entries[index], View) else view_of(x) for index in indexes]
            if indexes[-1] >= len(table):
                movable = bisect_left(indexes, len(table))
                self._note_overlap(views, movable)
                del views[movable:]
            if len(views) > 1 or (views and _repeats_elements(views[0])):
                block, start = _block(views, steps)
                for index, view in zip(indexes, views):
                    if view.value is not block.buffer:
                        table[index] = Reduced(view.within(block, view.address - start))
        return [*(each.alone() if isinstance(each, View) else each for each in table), *steps]

    def _groups(self, entries: list[Any]) -> Iterator[list[int]]:
        """The indexes of the entries whose ranges overlap, also of one that overlaps itself."""
        of_array: Any = self.arrays and self.arrays[0]
        bounds = [(each.start, each.end) if isinstance(each, View) else of_array(each) for each in entries]
        group: list[int] = []
        reach = 0
        for index in (*sorted(range(len(bounds)), key=bounds.__getitem__), -1):
            start, end = bounds[index] if index >= 0 else (reach, reach + 1)
            if start == end:
                continue
            if start < reach:
                group.append(index)
            else:
                first = entries[group[0]] if group else None
                if len(group) > 1 or (isinstance(first, View) and _repeats_elements(first)):
                    yield sorted(group)
                group = [index]
            if end > reach:
                reach = end

    def _note_overlap(self, views: list[View], first_fixed: int) -> None:
        pairs = ((one, other) for one in views[first_fixed:] for other in views if other is not one)
        for one, other in islice(pairs, PAIRS_MAX):
            lazy = id(one.value) in self.lazy and id(other.value) in self.lazy
            if (one.writable or other.writable) and not lazy and _overlap(one, other):
                text = (
                    "shares memory with {}, but after a restart each has its own. Keep one of them, and derive the "
                    "other where it is needed or in `__setstate__`."
                )
                value = one.value.obj if type(one) is _Bytes else one.value
                self.losses.append(Loss(value, text, other.value))
                return


def _repeats_elements(view: View) -> bool:
    return view.end - view.start < view.size_bytes


def _overlap(one: View, other: View) -> bool:
    if one.start >= other.end or other.start >= one.end:
        return False
    may_share_memory = loaded_attribute("numpy", "may_share_memory")
    return may_share_memory is None or bool(may_share_memory(one.elements(), other.elements(), max_work=1_000))


def _block(views: list[View], steps: list[Call]) -> tuple[Block, int]:
    """The block of a group, and the address of its first byte. Adds the calls that fill it to `steps`."""
    start = views[0].start
    end = 0
    alignment = 0
    for view in views:
        start = view.start if view.start < start else start
        end = view.end if view.end > end else end
        alignment |= view.item_bytes & -view.item_bytes
    start -= start % min(1 << alignment.bit_length() - 1, ALIGNMENT_MAX)
    for view in views:
        if view.start == start and view.end == end and (buffer := view.as_buffer()) is not None:
            return Block(buffer), start
    from ftray.base.serialization.memory import view_at

    is_dense = end - start <= ALIGNMENT_MAX + sum(each.size_bytes for each in views)
    if is_dense or loaded_attribute("numpy", "zeros") is None:
        data = view_at(start, end - start, views)
        # The memoryview is the only reference to the loaded bytearray, which therefore is no anchor.
        return Block(Call(memoryview, PickleBuffer(data)), data if len(set(map(type, views))) == 1 else None), start
    numpy = sys.modules["numpy"]
    zeros = Call(numpy.zeros, end - start, "u1")
    for view in views:
        elements = view.elements()
        target = Call(numpy.ndarray, elements.shape, elements.dtype, zeros, view.address - start, view.strides)
        steps.append(Call(numpy.copyto, target, elements.copy()))
    return Block(zeros), start
