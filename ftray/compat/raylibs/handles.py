"""What Ray Data needs of generators and actors: private methods, cancellation, and the end of released actors."""

from __future__ import annotations

import contextlib
from importlib import import_module
from types import ModuleType
from typing import Any, NamedTuple

from ftray.api.actor_handles import ActorHandle
from ftray.api.cancel import cancel
from ftray.api.generators import ObjectRefGenerator
from ftray.api.objects import ObjectRef, wait
from ftray.owner.tasks.actor_calls import PENDING


class StreamingGeneratorStats(NamedTuple):
    """The value of a `yield` in Data's generator tasks."""

    object_creation_dur_s: float


def _next_sync(generator: ObjectRefGenerator[Any], timeout_s: float | None = None) -> ObjectRef[Any]:
    """Returns the generator's next reference, or the nil reference if no item arrives in time. A negative timeout means
    none."""
    if timeout_s is None or timeout_s < 0 or generator.next_ready() or generator.is_finished():
        return next(generator)
    ready, _ = wait([generator], timeout=timeout_s, fetch_local=False)
    return next(generator) if ready else ObjectRef.nil()


def _get_local_state(handle: ActorHandle) -> int:
    """The actor's state as last reported to this process, as a number of Ray's."""
    state = handle._ftray_calls.state
    states = import_module("ray.core.generated.gcs_pb2").ActorTableData.ActorState
    return int(states.Value("PENDING_CREATION" if state == PENDING else state))


def retire_released_actors(module: ModuleType) -> None:
    """Adapts Data's actor pools, which drop an actor's handle and count on getting its resources back.

    In Ray, lineage does not keep an actor alive, but restarts it when needed. ftray does that for retired actors.
    """
    release = module._ActorPool._release_running_actor

    def release_and_retire(pool: Any, actor: ActorHandle) -> None:
        release(pool, actor)
        core = actor._ftray_core
        with core.runtime.lock:
            core.actors.retirement.retire(actor._ftray_calls)

    module._ActorPool._release_running_actor = release_and_retire


def cancel_without_actor_ids(module: ModuleType) -> None:
    """Before Ray 2.59, Data reads from a task's id whether it is an actor's call, for which `force` is an error.
    ftray's ids do not say that."""

    def cancel_task(task: Any, force: bool) -> None:
        if force:
            with contextlib.suppress(ValueError):
                return cancel(task.get_waitable(), force=True)
        return cancel(task.get_waitable())

    if "actor_id" in module.OpTask._cancel.__code__.co_names:
        module.OpTask._cancel = cancel_task


METHODS: dict[type, dict[str, Any]] = {
    ObjectRefGenerator: {
        "_next_sync": _next_sync,
        "_stream_exhausted": ObjectRefGenerator.is_finished,
        "_generator_ref": property(ObjectRefGenerator.completed),
    },
    ActorHandle: {"_get_local_state": _get_local_state},
}
