"""Makes stored instances of the program's classes load as instances of this run's classes.

Role: shell. A class that is pickled by value carries a random id, by which processes recognise it. A record notes the
name for each id, and a later run replaces the ids with its own. The key covers the classes' code, so it is unchanged.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from mmap import mmap

from cloudpickle import cloudpickle

from ftray.checkpoints.fingerprint import class_name, find_by_name
from ftray.checkpoints.opcodes import opcodes_among
from ftray.serialization.codec import pickle_start

_TEXT_OF_32 = b"\x8c\x20"
_ID = re.compile(_TEXT_OF_32 + b"([0-9a-f]{32})")


def ids_in(pickled: bytes) -> list[str]:
    """The strings in a pickle that may be ids of classes."""
    if b"make_class" not in pickled:
        return []
    return [each.decode() for each in dict.fromkeys(_ID.findall(pickled))]


def known_names(ids: Iterable[str]) -> dict[str, str]:
    """The names of those classes that this process has."""
    found = {each: cloudpickle._DYNAMIC_CLASS_TRACKER_BY_ID.get(each) for each in ids}  # noqa: SLF001
    return {each: class_name(kind) for each, kind in found.items() if kind is not None}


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
            found = [kind for kind in sent if class_name(kind) == name]
        if len(found) == 1 and stored.count(name) == 1:  # else the name does not say which class is meant
            ids[old] = cloudpickle._get_or_create_tracker_id(found[0])  # noqa: SLF001
    return ids


def replace_ids(payload: bytearray | mmap, ids: Mapping[str, str]) -> None:
    """Replaces the ids of classes in a serialized value. Data that contains one, such as a nested pickle, is kept."""
    replacements = {}
    for old, new in ids.items():
        if old == new or len(old) != len(new):
            continue
        pickled = _TEXT_OF_32 + old.encode()
        offset = payload.find(pickled, 0)
        while offset >= 0:
            replacements[offset] = _TEXT_OF_32 + new.encode()
            offset = payload.find(pickled, offset + 1)
    if replacements:
        for offset in opcodes_among(payload, pickle_start(payload), replacements):
            payload[offset : offset + len(replacements[offset])] = replacements[offset]
