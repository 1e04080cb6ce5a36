"""Restarts a durable actor from its saved state, with the same code or with a new class.

Role: shell. New code is exported by this job, like that of a new actor, so a detached actor moves to this job: that
keeps its class and packages in the GCS, and gives its workers this job's import path.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec
from msgspec.structs import replace

from ftray import runtime_env
from ftray.api.actor import ActorClass, ActorHandle
from ftray.api.calls.actor_facts import ClassFacts, HandleFacts, NamedFacts, check_groups
from ftray.api.entry import get_core
from ftray.base import system
from ftray.base.wire.messages import ActorCreation
from ftray.driver.local.core import LocalCore
from ftray.driver.packaging import environment_of
from ftray.exceptions import FtrayError, GcsUnavailableError, UsageTypeError, UsageValueError
from ftray.features.core import Core
from ftray.gcs.state.commands import NewCode, RestartActor
from ftray.gcs.state.durable_actors import restart_refusal
from ftray.gcs.state.namespaces import CREATIONS, HANDLES
from ftray.owner.shell.gcs_queries import ask_gcs
from ftray.owner.shell.objects.refs import check_current
from ftray.owner.tasks.actor_calls import DEAD

POLL_S = 0.005
CODE_FIELDS = ("working_dir", "py_modules")
"""The fields of a runtime environment that carry code. New code never inherits them: it would import the old
modules."""


def restart_actor(actor: ActorHandle, cls: ActorClass[Any, Any] | type | None = None) -> ActorHandle:
    """Restarts a durable actor, parked or alive, from its saved state. It keeps its name, its id and its handles.

    With `cls`, the state is loaded into that class, and the handle that is returned has its methods. Of the options of
    `cls`, only `runtime_env`, `checkpoint_every`, `max_idempotency_keys` and `event_loop` apply.

    A running call may finish first, and no restart is spent. This returns before the actor is alive: calls wait for it,
    and raise ActorParkedError if the state does not load.

    Raises ValueError if the actor is not durable, and FtrayError if it is dead or the GCS refuses.
    """
    if not isinstance(actor, ActorHandle):
        raise UsageTypeError(f"ftray.restart_actor takes an actor handle, not {type(actor).__name__}")
    if cls is not None and not isinstance(cls, ActorClass | type):
        raise UsageTypeError(f"ftray.restart_actor takes a class as the new code, not a {type(cls).__name__} object")
    check_current(actor._ftray_ref)
    core = get_core()
    facts = actor._ftray_facts
    calls = actor._ftray_calls
    if isinstance(core, LocalCore):
        raise FtrayError("ftray.restart_actor needs a saved state, and local mode saves none")
    if not facts.durable:
        raise UsageValueError(
            f"actor {facts.class_name} is not durable, so it has no saved state to restart from: create it with "
            "durable=True, or use ftray.kill(actor, no_restart=False) to run its constructor again"
        )
    incarnation, facts = restart(core, calls.actor_id, cls, facts)
    while calls.incarnation < incarnation and calls.state != DEAD:  # Else a call could still find it parked.
        core.runtime.check_open()
        system.sleep(POLL_S)
    return actor if cls is None else ActorHandle(actor._ftray_ref, facts)


def restart(
    core: Core, actor_id: bytes, cls: ActorClass[Any, Any] | type | None, facts: HandleFacts
) -> tuple[int, HandleFacts]:
    """Returns the next incarnation, and the metadata for new handles. `facts` is that of an existing one."""
    code = None
    if cls is not None:
        creation = ask_gcs(core, "ftray.restart_actor", core.gcs.read_kv, CREATIONS, actor_id)
        if creation is None:
            raise FtrayError(
                f"the actor was not restarted: {facts.class_name} has ended or is not created yet. "
                "See `ftray list actors --all`"
            )
        old = msgspec.msgpack.decode(creation, type=ActorCreation)
        code, facts = _new_code(core, old, cls if isinstance(cls, ActorClass) else ActorClass(cls, {}), facts)
    result = ask_gcs(core, "ftray.restart_actor", core.gcs.command, RestartActor(actor_id, code))
    if result is None:
        raise GcsUnavailableError("the actor could not be restarted: the GCS is unreachable")
    if not result.ok:
        raise FtrayError(restart_refusal(result))
    return result.value, facts


def _new_code(
    core: Core, old: ActorCreation, cls: ActorClass[Any, Any], facts: HandleFacts
) -> tuple[NewCode, HandleFacts]:
    known = ClassFacts(cls.__wrapped__)
    name = cls.__wrapped__.__name__
    options = cls._ftray_options
    facts = replace(facts, class_name=name, methods=known.methods)
    check_groups(facts)
    class_id = cls._ftray_exported(core).function_id
    core.functions.keep(class_id)
    creation = replace(
        old,
        class_id=class_id,
        class_name=name,
        asynchronous=(options.get("event_loop") or old.asynchronous or "asyncio") if known.asynchronous else "",
        environment=_environment(core, old.environment, options.get("runtime_env")),
        checkpoint_every=options.get("checkpoint_every") or old.checkpoint_every,
        max_idempotency_keys=options.get("max_idempotency_keys") or old.max_idempotency_keys,
    )
    handle = ask_gcs(core, "ftray.restart_actor", core.gcs.read_kv, HANDLES, old.task_id) if old.name else None
    if handle is not None:
        named = msgspec.msgpack.decode(handle, type=NamedFacts)
        named = replace(named, facts=replace(named.facts, class_name=name, methods=known.methods))
        handle = msgspec.msgpack.encode(named)
    return NewCode(core.runtime.job_id, name, msgspec.msgpack.encode(creation), handle or b""), facts


def _environment(core: Core, old: str, own: Mapping[str, Any] | None) -> str:
    """The runtime environment of an actor that restarts with new code. Unless the class has its own, the old packages
    and variables stay beneath it."""
    new = environment_of(core, own)
    if own is not None:
        return new
    former = runtime_env.without_variables(runtime_env.decode(old), runtime_env.FOR_NODES)
    kept = {name: value for name, value in former.items() if name not in CODE_FIELDS}
    return runtime_env.encode(runtime_env.merge(kept, runtime_env.decode(new)))
