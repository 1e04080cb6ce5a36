"""Connects a process worker to the program's session, when one of its calls uses ftray's API or gets a reference.

Role: shell, imported on first use. The worker joins as a further driver, in the program's namespace. The program starts
a session for that if it has none.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any

from ftray.api import lifecycle
from ftray.api.context import nodes
from ftray.api.entry import get_core
from ftray.base.serialization.pickler import loading_refs
from ftray.driver import joining
from ftray.features.core import Core
from ftray.features.current_core import core_or_none
from ftray.owner.shell.objects.refs import ObjectRef
from ftray.owner.shell.runtime.context import pool_worker
from ftray.owner.shell.runtime.waiting import Answer, block

_joining = threading.Lock()


def is_dispensable() -> bool:
    """Whether the program's session, if it has one, has nothing that its calls could need from their start. A forked
    worker could not use the references and actor handles that it inherits."""
    if (core := core_or_none()) is None or pool_worker.join is not None:
        return pool_worker.join is not None or not lifecycle.has_lost_session()
    runtime = core.runtime
    if not lifecycle.has_own_cluster() or runtime.closed or runtime.environment or runtime.features.watches_all:
        return False
    with runtime.lock:
        runtime.process_releases()
    return core.checkpoints is None and not runtime.entries and len(nodes()) == 1


def describe() -> Any:
    """In the program: returns what a worker needs to join its session. Raises the errors of `init`."""
    if pool_worker.description is not None:
        return pool_worker.description()
    runtime = lifecycle.auto_init().runtime
    return lifecycle.node_of_session(), runtime.namespace, runtime.environment


def join(description: Callable[[], Any]) -> Core:
    """In a worker: returns its core, and joins the program's present session first if necessary."""
    with _joining:
        core = core_or_none()
        if core is None or core.runtime.closed:
            leave()
            node, namespace, environment = description()
            core, _ = joining.join(node, namespace, True, lifecycle.REGISTER_TIMEOUT_S)
            core.runtime.environment = environment
        return core


def leave() -> None:
    """In a worker that ends: leaves its objects to a successor, if others hold them."""
    if (core := core_or_none()) is not None:
        joining.leave(core, node_ends=False)


def load_with_refs[T](load: Callable[[], T]) -> T:
    """Loads a value, and returns when the owners of its references know of this process. The sender holds them only
    until it gets an answer."""
    core = get_core() if pool_worker.join is None else pool_worker.join()
    runtime = core.runtime
    load_ref = core.objects.ref_loader(None)
    object_ids = []

    def note(object_id: bytes, *owner: Any) -> Any:
        object_ids.append(object_id)
        return load_ref(object_id, *owner)

    with loading_refs(note):
        value = load()
    registered = Answer()
    with runtime.lock:
        is_done = runtime.table.await_registration(object_ids, lambda: registered.give(None))
    while not is_done and not runtime.closed:
        is_done = block(runtime.reactor, registered.waiter, 1.0)
    return value


def with_values(args: tuple[Any, ...], kwargs: dict[str, Any]) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Replaces the references among a call's arguments by their values."""

    def value_of(each: Any) -> Any:
        return get_core().objects.get_one(each, None) if isinstance(each, ObjectRef) else each

    return tuple(map(value_of, args)), {name: value_of(each) for name, each in kwargs.items()}
