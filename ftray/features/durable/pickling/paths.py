"""Finds where an object is in an actor's state, for a warning.

Role: shell; it runs `__getstate__` and `__reduce__`. The search is breadth-first and bounded.
"""

from __future__ import annotations

from collections import deque
from itertools import islice
from types import FunctionType, ModuleType
from typing import Any

from ftray.base.serialization.diagnostics import parts_of
from ftray.base.serialization.reductions import SCALARS

PARTS_MAX = 100_000
_LEAVES = SCALARS | {bytearray, memoryview, FunctionType, ModuleType}


def paths_of(instance: Any, wanted: list[Any]) -> tuple[dict[int, str], bool]:
    """The paths that were found, by id, and whether the whole state was searched."""
    missing = set(map(id, wanted))
    found = dict[int, str]()
    complete = True
    ahead = deque([("self", instance, False)])
    seen = {id(instance): instance}
    budget = PARTS_MAX
    while ahead and missing and budget > 0:
        path, value, inside = ahead.popleft()
        if _has_only_scalars(value):
            continue
        inside = inside or type(value).__module__.startswith(("pandas", "numpy"))  # Their parts mean nothing to users.
        # One large container must leave room for the parts after it.
        parts = list(islice(parts_of(value), share := budget // 2 + 1))
        budget = budget - len(parts)
        complete = complete and len(parts) < share
        for step, part in parts:
            if id(part) in seen or type(part) in SCALARS:
                continue
            seen[id(part)] = part
            below = path if inside else path + step
            if id(part) in missing:
                missing.remove(id(part))
                found[id(part)] = below
            if type(part) not in _LEAVES and not isinstance(part, type) and not _is_numeric_array(part):
                ahead.append((below, part, inside))
    return found, complete and not ahead


def _has_only_scalars(value: Any) -> bool:
    if type(value) is dict:
        return SCALARS.issuperset(map(type, value.values())) and SCALARS.issuperset(map(type, value))
    return type(value) in (list, tuple, set) and SCALARS.issuperset(map(type, value))


def _is_numeric_array(value: Any) -> bool:
    return hasattr(type(value), "__array_interface__") and not getattr(getattr(value, "dtype", None), "hasobject", True)
