"""Gives each task the values that its function's variables had at its call.

Role: shell, in workers. A function is loaded once. A call carries the variables that have changed since its export
(`api/calls/versions.py`), and only those that differ from the previous task's are assigned.

A class of the script exists once in a process, and the pickles of other functions overwrite its attributes. So they are
restored too, but only those that were sent as different objects: a cache that was sent as None keeps its value.
"""

from __future__ import annotations

import pickle
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from io import BytesIO
from typing import Any
from weakref import WeakKeyDictionary, ref

from ftray.base.serialization.by_value import arrivals_of, noting_arrivals
from ftray.base.serialization.codec import deserialize
from ftray.base.serialization.pickler import context
from ftray.base.serialization.reached_code import UNBOUND, assign, space_of

CHANGES = "<changed variables>"
"""The keyword of the hidden argument. The word "ftray" in it would make a worker look for references."""


class _Sent:
    """The attributes of a class after one arrival. `arrivals` is the class's count when they were last in force."""

    def __init__(self, cls: type) -> None:
        self.attributes = dict(vars(cls))
        self.arrivals = arrivals_of(cls)


_in_force: WeakKeyDictionary[type, ref[_Sent]] = WeakKeyDictionary()


class Piece:
    """What has arrived with a function, or with one change of its variables."""

    def __init__(self) -> None:
        self.classes: dict[type, _Sent] = {}
        self.holders: list[Any] = []
        self.values: list[Any] = []

    def restore_classes(self) -> None:
        for cls, own in self.classes.items():
            latest = _in_force[cls]()
            arrivals = arrivals_of(cls)
            if latest is None or latest.arrivals != arrivals:
                latest = _Sent(cls)
            if latest is not own:
                for name in own.attributes | latest.attributes:
                    if (value := own.attributes.get(name, UNBOUND)) is not latest.attributes.get(name, UNBOUND):
                        assign(cls, name, value)
                own.arrivals = arrivals
                _in_force[cls] = ref(own)


def with_holders(value: Any, holders: list[Any], salt: bytes) -> Any:
    """Unpickles a value that comes with a list of the holders in it."""
    context.holders = holders
    return value


@contextmanager
def loading_piece() -> Iterator[Piece]:
    """The piece is complete after the block, which unpickles it."""
    piece = Piece()
    with noting_arrivals() as arrived:
        yield piece
    piece.holders, context.holders = context.holders or [], None
    for cls in arrived:
        piece.classes[cls] = sent = _Sent(cls)
        _in_force[cls] = ref(sent)


class _Unpickler(pickle.Unpickler):
    def __init__(self, data: Any, refs: list[Any], pieces: dict[bytes, Piece]) -> None:
        super().__init__(BytesIO(data))
        self._refs = refs
        self._pieces = pieces

    def persistent_load(self, name: Any) -> Any:
        if not name:
            return UNBOUND
        piece_id, index = name
        return self._refs[index] if piece_id is None else self._pieces[piece_id].holders[index]


class Variables:
    """The variables of one loaded function. `inspect` gets the pickle of each later piece."""

    def __init__(self, export: Piece, inspect: Callable[[bytes], None]) -> None:
        self._pieces = {b"": export}
        self._inspect = inspect
        self.may_differ = bool(export.classes)
        """Whether a task without the hidden argument needs `restore`."""
        self._plan: bytes | None = None
        self._assigned: dict[tuple[bytes, int, Any], tuple[Any, Any]] = {}
        """By variable: where its value is from, and the value that it had before any change."""

    def has_class(self, cls: type) -> bool:
        """Whether the class came with the function's export, so that `restore` decides its attributes."""
        return cls in self._pieces[b""].classes

    def restore(self, kwargs: dict[str, Any] | None) -> bool:
        """Takes the hidden argument from a task's, and returns whether variables were assigned. A hot path."""
        changes = kwargs.pop(CHANGES, None) if kwargs else None
        plan = changes and changes[0]
        if plan == self._plan:
            for piece in self._pieces.values():
                if piece.classes:
                    piece.restore_classes()
            return False
        piece_ids, table = pickle.loads(changes[0]) if changes else ((), {})
        pieces = {b"": self._pieces[b""]}
        for piece_id, (data, *refs) in zip(piece_ids, changes[1:] if changes else ()):
            pieces[piece_id] = self._pieces.get(piece_id) or self._load(data, refs, pieces)
        self._plan, self.may_differ = b"", True  # The task may be interrupted before the end.
        self._pieces |= pieces
        for piece in pieces.values():
            piece.restore_classes()
        for variable in [each for each in self._assigned if each not in table]:
            self._assign(variable, self._assigned[variable][1])
            del self._assigned[variable]
        for variable, source in table.items():
            earlier = self._assigned.get(variable)
            if earlier is None or earlier[0] != source:
                displaced = self._assign(variable, pieces[source[0]].values[source[1]])
                self._assigned[variable] = source, displaced if earlier is None else earlier[1]
        self._pieces, self._plan = pieces, plan
        return True

    def _load(self, data: Any, refs: list[Any], pieces: dict[bytes, Piece]) -> Piece:
        if type(data) is not bytes:
            data = bytes(data._objects.get_one(data, None))
        self._inspect(data)
        with loading_piece() as piece:
            piece.values, context.holders = deserialize(data, load=lambda each: _Unpickler(each, refs, pieces).load())
        return piece

    def _assign(self, variable: tuple[bytes, int, Any], value: Any) -> Any:
        """Returns the former value."""
        piece_id, index, key = variable
        piece = self._pieces[piece_id]
        holder = piece.holders[index]
        former = space_of(holder, key).get(key, UNBOUND)
        if not issubclass(type(holder), type):
            assign(holder, key, value)
        elif holder in piece.classes:  # Otherwise it was defined in this process, and is no copy.
            assign(holder, key, value)
            assign(piece.classes[holder].attributes, key, value)
        return former
