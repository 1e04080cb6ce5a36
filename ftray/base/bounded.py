"""Tables that forget their oldest entries.

Role: pure.
"""

from __future__ import annotations


def put_bounded[K, V](table: dict[K, V], key: K, value: V, size_max: int) -> None:
    """Sets an entry, and drops the oldest one if there are too many. A known key keeps its place.

    A large table should be an `OrderedDict`, which finds its oldest entry at once.
    """
    table[key] = value
    if len(table) > size_max:
        del table[next(iter(table))]
