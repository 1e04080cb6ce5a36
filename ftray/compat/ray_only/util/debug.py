"""Ray's helper for messages that should appear only once."""

from __future__ import annotations

from collections.abc import Hashable

__all__ = ["log_once", "reset_log_once"]

_seen: set[Hashable] = set()


def log_once(key: Hashable) -> bool:
    """True for the first call with this key in this process."""
    first = key not in _seen
    _seen.add(key)
    return first


def reset_log_once(key: Hashable) -> None:
    _seen.discard(key)
