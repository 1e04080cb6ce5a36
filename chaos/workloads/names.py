"""Clients use a named actor as a key-value table, and look it up before each call.

Role: an ordinary program on ftray.
"""

from __future__ import annotations

from random import Random

import ftray

from .base import Workload, WorkloadContext
from .journaled import Call, use

CALLS = 25
KEYS = 3


class Names:
    """Checks the history of a new named actor in each round."""

    def __init__(self, context: WorkloadContext) -> None:
        self._context = context

    def round(self, number: int) -> None:
        name = f"names/{self._context.driver}/{number}"
        use(self._context, name, "KeyValue", draw, CALLS, lambda actor: ftray.get_actor(name), name=name)


def draw(rng: Random, who: str, sequence: int) -> Call:
    """One call on one of a few keys."""
    key = f"key-{rng.randrange(KEYS)}"
    action = rng.choice(("get", "get", "put", "put", "put_new", "delete"))
    return action, ((key, f"{who}-{sequence}") if action.startswith("put") else (key,))


def make(context: WorkloadContext) -> Workload:
    return Names(context)
