"""The functions that a client has its proxy run, for all that is too rare to deserve a message of its own.

Role: shell. A `Call` names them. They run in the proxy, and `core` is the proxy's. Those with a `callback` run under
the runtime's lock, and the others without it.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Any

from ftray.base.ids import return_id
from ftray.base.wire.messages import ActorCreation
from ftray.base.wire.wait_messages import ExplainWaits, WaitsExplained
from ftray.features.core import Core
from ftray.gcs.history.events import Event
from ftray.gcs.state.commands import RegisterActor
from ftray.owner.shell.objects.refs import ObjectRef
from ftray.owner.shell.submission.actor_creation import Deps


def ping(callback: Callable[[bool], None]) -> None:
    callback(True)


def ask_gcs(core: Core, method: str, arguments: dict[str, Any], callback: Callable[[Any], None]) -> None:
    getattr(core.gcs.client, method)(**arguments, callback=callback)


def explain(core: Core, object_ids: list[bytes], patience_ms: int, callback: Callable[[list[str]], None]) -> None:
    """Says why each object is not ready."""
    reasons = list(map(core.describe, object_ids))

    def on_reply(reply: WaitsExplained | None, payload: bytes) -> None:
        for index, lines in enumerate(reply.explanations if reply else ()):
            reasons[index] = "\n    ".join(lines) or reasons[index]
        callback(reasons)

    producers = tuple(map(core.objects.watch.producer_of, object_ids))
    core.raylet.request(lambda number: ExplainWaits(number, producers, patience_ms), on_reply)


def create_actor(
    core: Core,
    creation: ActorCreation,
    register: RegisterActor,
    deps: Deps,
    holds: tuple[bytes, ...],
    is_droppable: bool,
    captured: tuple[bytes, ...],
) -> ObjectRef[Any] | bytes:
    """Returns the new actor's handle object, or the id of the actor that already has its name."""
    actors = core.actors
    actor_id = creation.task_id
    with core.runtime.lock:
        export = core.functions.held.add(creation.class_id, 0) if is_droppable else None
    made = actors.creation.create(creation, register, deps, holds, bool(register.name), export, captured)
    handle: ObjectRef[Any] = ObjectRef(return_id(actor_id, 0), core.objects)
    with core.runtime.lock:
        if made != actor_id:
            actors.creation.abort_creation(actor_id)
        elif creation.durable:
            actors.mark_durable(actors.watch(actor_id, creation.class_name))
        core.runtime.flush()
    return handle if made == actor_id else made


def kill_actor(core: Core, actor_id: bytes, no_restart: bool) -> None:
    core.actors.kill(actor_id, no_restart)


def cancel(core: Core, object_id: bytes, force: bool, recursive: bool) -> None:
    """The client has checked the request as far as it knows the object."""
    with core.runtime.lock, contextlib.suppress(TypeError):
        try:
            core.canceller.cancel_object(object_id, force, recursive)
        except ValueError:  # It is an actor call, which cannot be forced.
            core.canceller.cancel_object(object_id, False, recursive)


def cancel_all(core: Core, force: bool) -> None:
    with core.runtime.lock:
        core.canceller.cancel_all(force)


def dismiss_errors(core: Core, object_ids: list[bytes]) -> None:
    core.objects.dismiss_errors(list(map(ObjectRef.from_binary, object_ids)))


def pin(core: Core, object_id: bytes, for_code: bool) -> None:
    with core.runtime.lock:
        core.runtime.table.pin_forever(object_id, for_code)


def keep_code(core: Core, function_id: bytes) -> None:
    core.functions.keep(function_id)


def count_nodes(core: Core) -> int:
    return core.objects.copies.count_nodes()


def keep_put(core: Core, object_id: bytes, count: int) -> None:
    core.objects.copies.keep_put(object_id, count)


def prepare_environment(core: Core, environment: str) -> None:
    core.submitter.prepare_environment(environment)


def record_outcome(core: Core, outcome: Event) -> None:
    with core.runtime.lock:
        core.task_manager.history.record(outcome)
