"""Operations on dictionaries that serve as tables, or as ordered sets."""

from __future__ import annotations

from collections.abc import MutableMapping
from typing import Any


def put_bounded[K, V](table: MutableMapping[K, V], key: K, value: V, count_max: int) -> None:
    """Sets an entry, and drops the oldest one if there are too many. A large table should be an `OrderedDict`, because
    a plain one is slow to shorten at its front."""
    table[key] = value
    if len(table) > count_max:
        del table[next(iter(table))]


def drop_group[A, B](table: MutableMapping[tuple[A, B], Any], first: A) -> None:
    """Drops the entries whose keys begin with `first`."""
    for key in [key for key in table if key[0] == first]:
        del table[key]


def set_member[K](members: dict[K, None], key: K, is_member: bool) -> None:
    if is_member:
        members[key] = None
    else:
        members.pop(key, None)
