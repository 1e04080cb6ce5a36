"""Operations on dictionaries that serve as bounded tables, or as ordered sets."""

from __future__ import annotations

from collections.abc import MutableMapping


def put_bounded[K, V](table: MutableMapping[K, V], key: K, value: V, count_max: int) -> None:
    """Sets an entry, and drops the oldest one if there are too many. A large table should be an `OrderedDict`, because
    a plain one is slow to shorten at its front."""
    table[key] = value
    if len(table) > count_max:
        del table[next(iter(table))]


def set_member[K](members: dict[K, None], key: K, is_member: bool) -> None:
    if is_member:
        members[key] = None
    else:
        members.pop(key, None)
