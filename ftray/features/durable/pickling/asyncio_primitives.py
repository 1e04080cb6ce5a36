"""Pickles asyncio's locks, semaphores, events, conditions, barriers and queues as they would be without their tasks.

Role: shell, a part of the state's pickler. Tasks end with the process. So a saved primitive has no loop and no waiters,
and has got back what background tasks had taken (`task_holds.py`).
"""

from __future__ import annotations

import asyncio
from collections import deque
from typing import Any

from ftray.base.serialization.reductions import PROTOCOL
from ftray.features.durable.pickling.task_holds import PRESUMED_HOLDERS, free_permits, holds_of_tasks, presumed_holders


def without_tasks(primitive: Any) -> Any:
    """Returns the reduction of a primitive."""
    holds = holds_of_tasks(primitive)
    reduced = primitive.__reduce_ex__(PROTOCOL)
    match reduced:
        case (make, arguments, dict(attributes), *rest):
            return make, arguments, _saved(primitive, attributes, holds), *rest
        case (make, arguments, (dict(attributes), slots), *rest):
            return make, arguments, (_saved(primitive, attributes, holds), slots), *rest
    return reduced


def for_restart(primitive: Any) -> Any:
    """Returns the same reduction, which also warns when it is loaded if a hold may have been given back wrongly."""
    reduced = without_tasks(primitive)
    can_warn = hasattr(primitive, PRESUMED_HOLDERS) and not hasattr(primitive, "__setstate__")
    if not can_warn or not (holders := presumed_holders(primitive)):
        return reduced
    match reduced:
        case (make, arguments, dict(attributes), *rest):
            return make, arguments, (attributes, {PRESUMED_HOLDERS: holders}), *rest
        case (make, arguments, (attributes, dict(slots)), *rest):
            return make, arguments, (attributes, {**slots, PRESUMED_HOLDERS: holders}), *rest
    return reduced


def _saved(primitive: Any, attributes: dict[str, Any], holds: int) -> dict[str, Any]:
    changes = {"_waiters": deque(), "_getters": deque(), "_putters": deque(), **_released(primitive, holds)}
    return {name: changes.get(name, value) for name, value in attributes.items() if name != "_loop"}


def _released(primitive: Any, holds: int) -> dict[str, Any]:
    """Returns the attributes that change when all tasks let go."""
    own = vars(primitive)
    if isinstance(primitive, asyncio.Lock) and holds:
        return {"_locked": False}
    if isinstance(primitive, asyncio.Semaphore):
        value = free_permits(primitive) + holds
        return {"_value": min(value, own.get("_bound_value", value))}
    if isinstance(primitive, asyncio.Queue) and holds:
        unfinished = own["_unfinished_tasks"] - holds
        finished = asyncio.Event()
        if not unfinished:
            finished.set()
        return {"_unfinished_tasks": unfinished, "_finished": finished}
    if isinstance(primitive, asyncio.Barrier):
        return {"_count": 0, "_state": vars(primitive if primitive.broken else asyncio.Barrier(1))["_state"]}
    return {}
