"""What the reader can know about the value of an expression. None stands for an unknown value."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum, auto
from typing import NamedTuple


class Place(NamedTuple):
    cell: int
    """The number of a notebook's cell, from 1. It is 0 in other files."""
    line: int


@dataclass(frozen=True, slots=True)
class RayName:
    """A name that exists under the alias, such as `ray.util.queue`. A part that ends in `()` is a call's result."""

    dotted: str


@dataclass(frozen=True, slots=True)
class Literal:
    value: object


class Entry(NamedTuple):
    place: Place
    value: Value


@dataclass(eq=False, slots=True)
class Table:
    """The known entries of a dict, or the keywords of a call."""

    entries: dict[str, Entry] = field(default_factory=dict)
    is_complete: bool = True

    def update(self, other: Value) -> None:
        if isinstance(other, Table):
            self.entries.update(other.entries)
        self.is_complete &= isinstance(other, Table) and other.is_complete


class Remote(Enum):
    """Something that takes Ray's options. The value names it in messages."""

    FUNCTION = "the remote function"
    CLASS = "the remote class"
    EITHER = "a remote function or class"
    METHOD = "an actor method"


class Guard(Enum):
    """The result of a test by which a program adapts to its Ray."""

    TRUE = auto()
    FALSE = auto()
    VERSION = auto()
    """The test depends on Ray's version. The reader does not compute it, and so skips both branches."""


Value = RayName | Literal | Table | Remote | Guard | None
UNKNOWN = object()


def plain(value: Value, depth_max: int = 2) -> object:
    """Returns the Python value, or `UNKNOWN` unless all of it is known. The depth is limited, since a dict may contain
    itself."""
    if isinstance(value, Literal):
        return value.value
    if isinstance(value, Table) and value.is_complete and depth_max:
        items = {name: plain(entry.value, depth_max - 1) for name, entry in value.entries.items()}
        return UNKNOWN if UNKNOWN in items.values() else items
    return UNKNOWN


def either(first: Value, second: Value) -> Value:
    """Returns what is known about a value that comes from one of two branches."""
    if first == second or second == Literal(None):
        return first
    if first == Literal(None):
        return second
    if isinstance(first, Table) and isinstance(second, Table):
        return Table(first.entries | second.entries, is_complete=False)
    return None
