"""Filters on the rows of a listing, which clients, raylets and owners apply alike.

Role: pure. Values are compared as text without regard to case, so a filter from a command line or a URL equals one
from Python.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import Any

import msgspec

FILTERS_MAX = 32
VALUE_CHARS_MAX = 1_000
LIMIT_MAX = 100_000


class Filter(msgspec.Struct, array_like=True, frozen=True):
    """Admits the rows whose `key` has one of `values`, or with `negated` none of them."""

    key: str
    values: tuple[str, ...]
    negated: bool = False

    def admits(self, value: object) -> bool:
        return (as_text(value) in self.values) != self.negated


def as_text(value: object) -> str:
    return "" if value is None else str(value).lower()


def parse_filters(filters: Iterable[Any] | None, keys: Collection[str]) -> list[Filter]:
    """Checks `(key, "=" or "!=", value)` triples. Raises ValueError."""
    if isinstance(filters, str | bytes) or not isinstance(filters, Iterable | None):
        raise ValueError(f"filters must be a list of (key, '=' or '!=', value), not a {type(filters).__name__}")
    parsed: list[Filter] = []
    for given in filters or ():
        if len(parsed) == FILTERS_MAX:
            raise ValueError(f"a query takes at most {FILTERS_MAX} filters")
        if not isinstance(given, tuple | list) or len(given) != 3:
            raise ValueError(f"a filter must be (key, '=' or '!=', value), not {given!r:.100}")
        key, predicate, value = given
        if not isinstance(key, str) or key.lower() not in keys:
            raise ValueError(f"cannot filter by {key!r:.100}: use one of {', '.join(sorted(keys))}")
        if predicate not in ("=", "!="):
            raise ValueError(f"a filter's predicate must be '=' or '!=', not {predicate!r:.100}")
        if not isinstance(value, str | int | float | None):
            raise ValueError(f"the value for {key} must be text, a number or a bool, not a {type(value).__name__}")
        text = as_text(value)
        if len(text) > VALUE_CHARS_MAX:
            raise ValueError(f"the value for {key} has {len(text):,} characters; the limit is {VALUE_CHARS_MAX:,}")
        parsed.append(Filter(key.lower(), (text.encode(errors="replace").decode(),), predicate == "!="))
    return parsed


def parse_search(search: str) -> tuple[str, ...]:
    """The words that a row must have. Raises ValueError."""
    words = tuple(as_text(search).encode(errors="replace").decode().split())
    if len(search) > VALUE_CHARS_MAX or len(words) > FILTERS_MAX:
        raise ValueError(f"a search takes at most {FILTERS_MAX} words and {VALUE_CHARS_MAX:,} characters")
    return words


def has_words(row: Mapping[str, Any], words: Collection[str]) -> bool:
    text = " ".join(as_text(value) for value in row.values() if type(value) in (str, int)) if words else ""
    return all(word in text for word in words)


def check_limit(limit: object) -> int:
    """Raises ValueError."""
    if not isinstance(limit, int) or isinstance(limit, bool) or not 0 <= limit <= LIMIT_MAX:
        raise ValueError(f"limit must be an integer from 0 to {LIMIT_MAX:,}, not {limit!r:.100}")
    return limit
