"""The fields of Ray's `ActorPool` that subclasses use.

Flower's subclass starts and awaits calls itself. It records them in `_future_to_actor`, and leaves the idle actors and
the queue to the base class.
"""

from __future__ import annotations

import functools
from typing import Any

_FIELDS = {"_idle_actors": "_idle", "_pending_submits": "_queue", "_next_task_index": "_next_index"}
"""Ray's name -> ftray's."""


def open_to_subclasses(module: Any) -> None:
    pool_class = module.ActorPool
    own_init = pool_class.__init__
    own_has_next = pool_class.has_next

    @functools.wraps(own_init)
    def init(pool: Any, actors: Any) -> None:
        own_init(pool, actors)
        vars(pool)["_future_to_actor"] = {}

    @functools.wraps(own_has_next)
    def has_next(pool: Any) -> bool:
        return bool(own_has_next(pool) or vars(pool).get("_future_to_actor"))

    added = {"__init__": init, "has_next": has_next, "_return_actor": _return_actor}
    for name, value in {**added, **{rays: _field(ours) for rays, ours in _FIELDS.items()}}.items():
        setattr(pool_class, name, value)


def _field(name: str) -> property:
    return property(lambda pool: getattr(pool, name), lambda pool, value: setattr(pool, name, value))


def _return_actor(pool: Any, actor: Any) -> None:
    """Makes the actor idle, and passes the oldest queued submission to the subclass's `submit`."""
    fields = vars(pool)
    fields["_idle"].append(actor)
    if fields["_queue"]:
        pool.submit(*fields["_queue"].popleft())
