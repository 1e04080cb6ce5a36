"""Makes stored instances of the program's classes load as instances of this run's classes.

Role: shell. A class that is pickled by value carries an id, which may be random. A record notes the
name for each id, and a later run replaces the ids with its own. The key covers the classes' code, so it is unchanged.

The classes that one factory function makes share their name, so the record also has *marks* that tell them apart.

Ids are also replaced in pickles that the value contains, such as bytes from `__getstate__`. The result is what this run
would have computed. Without that, the nested pickle would load as another class.
"""

from __future__ import annotations

import re
import sys
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from mmap import mmap
from types import FunctionType
from typing import Any

import msgspec
from cloudpickle import cloudpickle
from xxhash import xxh3_64_hexdigest

from ftray.base.serialization.class_identity import assign_id
from ftray.base.serialization.reached_code import closure_values
from ftray.base.serialization.reductions import SCALARS
from ftray.features.checkpoints.fingerprint import class_name, encode_plain, find_by_name

_MARKS = " marks"
"""Ends the key of a class's marks."""
_TEXT_OF_32 = b"\x8c\x20"
_ID = re.compile(_TEXT_OF_32 + b"([0-9a-f]{32})")


def ids_in(pickled: bytes) -> list[str]:
    """The strings in a pickle that may be ids of classes."""
    if b"make_class" not in pickled:
        return []
    return [each.decode() for each in dict.fromkeys(_ID.findall(pickled))]


class _Marks(msgspec.Struct, array_like=True):
    """What tells a class from others of its name."""

    sketch: str
    position: int
    """The class's place among the classes of that name in the call's code and arguments, or -1."""
    variable: str
    """A global of its module that refers to it, if there is one."""


def known_names(ids: Iterable[str], used: Sequence[type] = ()) -> dict[str, str]:
    """The names of those classes that this process has, and the marks of those that their names do not lead to. `used`
    are the classes in the call's code and arguments."""
    names = {}
    for each in ids:
        kind = cloudpickle._DYNAMIC_CLASS_TRACKER_BY_ID.get(each)  # noqa: SLF001
        if not isinstance(kind, type):  # cloudpickle also gives ids to type variables.
            continue
        name = names[each] = class_name(kind)
        namesakes = _named(name, used)
        if find_by_name(kind.__module__, kind.__qualname__) is not kind or len(namesakes) > 1:
            variable = next((variable for variable, value in _globals_of(name).items() if value is kind), "")
            marks = _Marks(_sketch(kind), namesakes.index(kind) if kind in namesakes else -1, variable)
            names[each + _MARKS] = msgspec.json.encode(marks).decode()
    return names


def current_ids(names: Mapping[str, str], used: Sequence[type]) -> dict[str, str]:
    """Stored id -> this run's id. A class without exactly one counterpart is left out."""
    found = {}
    for old, name in names.items():
        if old + _MARKS in names:
            candidates = _by_marks(name, msgspec.json.decode(names[old + _MARKS], type=_Marks), used)
        else:
            candidates = [] if old.endswith(_MARKS) else _by_name(name, used)
        if len(candidates) == 1:
            assign_id(candidates[0])
            found[old] = cloudpickle._get_or_create_tracker_id(candidates[0])  # noqa: SLF001
    counts = Counter(found.values())
    return {old: new for old, new in found.items() if counts[new] == 1}


def _by_name(name: str, used: Sequence[type]) -> list[type]:
    named = find_by_name(*name.partition(":")[::2])
    return _named(name, used) or ([named] if isinstance(named, type) else _named(name, _pickled_classes()))


def _by_marks(name: str, marks: _Marks, used: Sequence[type]) -> list[type]:
    def alike(candidates: Iterable[object]) -> list[type]:
        return [kind for kind in _named(name, candidates) if _sketch(kind) == marks.sketch]

    at_position = _named(name, used)[marks.position :][:1] if marks.position >= 0 else []
    in_variable = _named(name, [_globals_of(name).get(marks.variable)])
    found = alike(at_position) or alike(in_variable) or alike(used)
    # The sketch of the right class differs if the program changes one of its attributes as it runs.
    return found or at_position or in_variable or alike(_pickled_classes())


def _named(name: str, values: Iterable[Any]) -> list[type]:
    return list(dict.fromkeys(each for each in values if issubclass(type(each), type) and class_name(each) == name))


def _globals_of(name: str) -> dict[str, Any]:
    return dict(getattr(sys.modules.get(name.partition(":")[0]), "__dict__", {}))


def _pickled_classes() -> list[Any]:
    """Iterating over the table itself would raise if another thread pickled a class meanwhile."""
    return [ref() for ref in cloudpickle._DYNAMIC_CLASS_TRACKER_BY_CLASS.keyrefs()]  # noqa: SLF001


def _sketch(kind: type) -> str:
    """A hash of the plain values that a factory may have given a class. It runs none of the class's code."""
    parts: list[Any] = [kind.__name__, [base.__name__ for base in kind.__bases__]]
    for name, value in sorted(vars(kind).items()):
        if type(value) is FunctionType:
            parts += (name, _plain(value.__defaults__)), *map(_plain, closure_values(value))
        elif not name.startswith(("__", "_abc_")) or name == "__match_args__":
            parts.append((name, _plain(value)))
    return xxh3_64_hexdigest(ascii(parts).encode())


def _plain(value: Any) -> Any:
    kind = type(value)
    if kind is tuple:
        return [encode_plain(each) for each in value if type(each) in SCALARS]
    if kind is FunctionType or issubclass(kind, type):
        return value.__name__
    return encode_plain(value) if kind in SCALARS else None


def replace_ids(payload: bytearray | mmap, ids: Mapping[str, str]) -> None:
    for old, new in ids.items():
        before = _TEXT_OF_32 + old.encode()
        after = _TEXT_OF_32 + new.encode()
        at = payload.find(before, 0) if len(before) == len(after) else -1
        while at >= 0:
            payload[at : at + len(before)] = after
            at = payload.find(before, at + len(before))
