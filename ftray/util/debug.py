"""`log_once`, under Ray's module path (`ray.util.debug`)."""

from __future__ import annotations

import time
from collections.abc import Hashable

PERIOD_S = 60.0


class _Seen:
    def __init__(self) -> None:
        self.times_s: dict[Hashable, float] = {}
        self.disabled = self.periodic = False


_seen = _Seen()


def log_once(key: Hashable) -> bool:
    """True the first time that this process asks with a key: `if log_once("slow"): log.warning(...)`."""
    now_s = time.monotonic()
    last_s = _seen.times_s.get(key)
    if _seen.disabled or (last_s is not None and not (_seen.periodic and now_s - last_s > PERIOD_S)):
        return False
    _seen.times_s[key] = now_s
    return True


def reset_log_once(key: Hashable) -> None:
    _seen.times_s.pop(key, None)


def disable_log_once_globally() -> None:
    """Makes `log_once` always return False in this process."""
    _seen.disabled = True


def enable_periodic_logging() -> None:
    """Makes `log_once` return True once a minute for each key."""
    _seen.periodic = True
