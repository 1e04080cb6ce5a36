"""Makes stored instances of the program's classes load as instances of this run's classes.

Role: shell. A class that is pickled by value carries a random id, by which processes recognise it. A record notes the
name for each id, and a later run replaces the ids with its own. The key covers the classes' code, so it is unchanged.

Ids are also replaced in pickles that the value contains, such as bytes from `__getstate__`. The result is what this run
would have computed. Without that, the nested pickle would load as another class.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from mmap import mmap

from cloudpickle import cloudpickle

from ftray.checkpoints.fingerprint import class_name, find_by_name

_TEXT_OF_32 = b"\x8c\x20"
_ID = re.compile(_TEXT_OF_32 + b"([0-9a-f]{32})")


def ids_in(pickled: bytes) -> list[str]:
    """The strings in a pickle that may be ids of classes."""
    if b"make_class" not in pickled:
        return []
    return [each.decode() for each in dict.fromkeys(_ID.findall(pickled))]


def known_names(ids: Iterable[str]) -> dict[str, str]:
    """The names of those classes that this process has. cloudpickle also gives ids to type variables."""
    found = {each: cloudpickle._DYNAMIC_CLASS_TRACKER_BY_ID.get(each) for each in ids}  # noqa: SLF001
    return {each: class_name(kind) for each, kind in found.items() if isinstance(kind, type)}


def current_ids(names: Mapping[str, str], used: Iterable[type]) -> dict[str, str]:
    """Stored id -> this run's id. `used` are the classes in the call's code and arguments."""
    used = list(dict.fromkeys(used))
    stored = list(names.values())
    ids = {}
    for old, name in names.items():
        found = [kind for kind in used if class_name(kind) == name]
        if not found and isinstance(named := find_by_name(*name.partition(":")[::2]), type):
            found = [named]
        if not found:
            sent = list(cloudpickle._DYNAMIC_CLASS_TRACKER_BY_CLASS)  # noqa: SLF001
            found = [kind for kind in sent if isinstance(kind, type) and class_name(kind) == name]
        if len(found) == 1 and stored.count(name) == 1:  # else the name does not say which class is meant
            ids[old] = cloudpickle._get_or_create_tracker_id(found[0])  # noqa: SLF001
    return ids


def replace_ids(payload: bytearray | mmap, ids: Mapping[str, str]) -> None:
    for old, new in ids.items():
        before = _TEXT_OF_32 + old.encode()
        after = _TEXT_OF_32 + new.encode()
        at = payload.find(before, 0) if len(before) == len(after) else -1
        while at >= 0:
            payload[at : at + len(before)] = after
            at = payload.find(before, at + len(before))
