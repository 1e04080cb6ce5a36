"""A mapping for the large state of a durable actor.

Role: pure. `durable/pickling/entries.py` has the entries, and notes which are touched. The class is no subclass of
`dict`, because C code would then read its values unnoticed.

Rule: the name of `DurableDict`, its module and its attribute `_entries` are in stored pickles.
"""

from __future__ import annotations

import reprlib
from collections.abc import ItemsView, Iterable, Iterator, KeysView, Mapping, MutableMapping, ValuesView
from typing import Any, Self

from ftray.features.durable.pickling.entries import Entries


class DurableDict[K, V](MutableMapping[K, V]):
    """A mapping for the state of a durable actor, whose commits carry only the entries that a call has touched.

    It starts with `items` and the keyword arguments, and has the methods and the order of a `dict`.
    Values may be changed in place.
    An entry whose value is also reachable in another way, such as through an attribute or a second key, is saved with
    every commit for as long as that lasts. Outside a durable actor, it is an ordinary mapping that can be pickled.
    """

    def __init__(self, items: Mapping[K, V] | Iterable[tuple[K, V]] = (), /, **named: V) -> None:
        self._entries = Entries()
        self.update(items, **named)

    @classmethod
    def fromkeys(cls, keys: Iterable[K], value: Any = None, /) -> Self:
        """Returns a mapping in which each of the keys has the same `value`."""
        return cls((key, value) for key in keys)

    def __len__(self) -> int:
        return len(self._entries.by_key)

    def __contains__(self, key: object) -> bool:
        return key in self._entries.by_key

    def __iter__(self) -> Iterator[K]:
        return iter(self._entries.by_key)

    def __reversed__(self) -> Iterator[K]:
        return reversed(self._entries.by_key)

    def __getitem__(self, key: K) -> V:
        entries = self._entries
        value: V = entries.hand_out(entries.by_key[key])
        return value

    def __setitem__(self, key: K, value: V) -> None:
        self._entries[key] = value

    def __delitem__(self, key: K) -> None:
        self._entries.on_removed(self._entries.by_key.pop(key))

    def popitem(self) -> tuple[K, V]:
        """Removes and returns the newest item. Raises KeyError if there is none."""
        key, entry = self._entries.by_key.popitem()
        self._entries.on_removed(entry)
        return key, entry.value

    def keys(self) -> KeysView[K]:
        """Returns a view of the keys. Reading it touches no entry."""
        return _Keys(self)

    def values(self) -> ValuesView[V]:
        """Returns a view of the values. Each mutable one that is read counts as touched."""
        return _Values(self)

    def items(self) -> ItemsView[K, V]:
        """Returns a view of the items. Each mutable value that is read counts as touched."""
        return _Items(self)

    def copy(self) -> Self:
        """Returns a shallow copy, which shares the values."""
        copied = type(self).__new__(type(self))
        vars(copied).update(vars(self), _entries=Entries())
        copied.update(self)
        return copied

    __copy__ = copy

    def __or__(self, other: Mapping[K, V]) -> Self:
        return self.copy().__ior__(other) if isinstance(other, Mapping) else NotImplemented

    def __ror__(self, other: Mapping[K, V]) -> dict[K, V]:
        return {**other, **self} if isinstance(other, Mapping) else NotImplemented

    def __ior__(self, other: Mapping[K, V] | Iterable[tuple[K, V]]) -> Self:
        self.update(other)
        return self

    @reprlib.recursive_repr()
    def __repr__(self) -> str:
        items = {key: entry.value for key, entry in self._entries.by_key.items()}
        return f"{type(self).__name__}({items!r})"


class _Keys[K](KeysView[K]):
    _mapping: DurableDict[K, Any]

    def __reversed__(self) -> Iterator[K]:
        return reversed(self._mapping)


class _Values[V](ValuesView[V]):
    _mapping: DurableDict[Any, V]

    def __reversed__(self) -> Iterator[V]:
        return (self._mapping[key] for key in reversed(self._mapping))


class _Items[K, V](ItemsView[K, V]):
    _mapping: DurableDict[K, V]

    def __reversed__(self) -> Iterator[tuple[K, V]]:
        return ((key, self._mapping[key]) for key in reversed(self._mapping))
