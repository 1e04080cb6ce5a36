"""The check that every change of a phase in this package passes.

Role: pure.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping
from typing import TypeVar

P = TypeVar("P", bound=enum.Enum)


def step(transitions: Mapping[P, Mapping[P, str]], before: P, after: P) -> P:
    """Returns `after`. Raises AssertionError if the table does not allow the change."""
    if after not in transitions[before]:
        raise AssertionError(f"{before} cannot change to {after.name}. This is a bug in ftray; please report it")
    return after
