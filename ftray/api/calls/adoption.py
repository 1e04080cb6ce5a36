"""Registers the actors that a durable actor creates, so that they outlive its process.

Role: shell. The GCS ends an actor when its owner's process dies, but a durable actor's state keeps the handle. So the
child is *adopted*: it is registered with the owner of the durable actor, or as detached if that has none. Its handle
object still belongs to its creator, or the creator's successor, which ends it with the last handle.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from ftray.base.ids import return_id
from ftray.base.wire.messages import ActorCreation
from ftray.gcs.state.commands import JobKvPut, RegisterActor
from ftray.gcs.state.namespaces import SOLE_PARENTS
from ftray.gcs.state.tables import Table
from ftray.owner.shell.gcs_queries import ask_gcs
from ftray.owner.shell.runtime.waiting import Answer, Callback

if TYPE_CHECKING:
    from ftray.features.core import Core


def have_adopted(core: Core, parent_id: bytes, creation: ActorCreation, register: RegisterActor) -> RegisterActor:
    """The registration for a child of the durable actor in this process. Marks `creation` if it is adopted."""
    parent = ask_gcs(core, "the creation of an actor", core.gcs.client.read, Table.ACTORS, parent_id)
    if parent is None:
        return register
    creation.adopted = True
    if register.name and not register.get_if_exists and core.outbox is not None:
        core.outbox.before_creating(register.actor_id, register.name)
    node_id = register.owner_node_id if parent.detached else parent.owner_node_id
    return msgspec.structs.replace(
        register, owner_worker_id=parent.owner_worker_id, owner_node_id=node_id, detached=parent.detached
    )


def complete_adoption(core: Core, register: RegisterActor) -> None:
    """Waits until a crash of this process would neither lose a new child, nor leave it running without a handle.

    It does not wait for a constructor's arguments, which may depend on the running method."""
    runtime = core.runtime
    assert core.worker_state is not None
    child_id = register.actor_id
    handle_id = return_id(child_id, 0)
    if register.detached:
        parent = JobKvPut(register.job_id, SOLE_PARENTS, child_id, core.worker_state.actor_id)
        ask_gcs(core, "the creation of an actor", core.gcs.command, parent)
    registered = Answer()
    with runtime.lock:
        if runtime.states.is_pending(handle_id) and child_id not in core.actors.creation.waiting:
            core.objects.add_waiter(handle_id, runtime.entries[handle_id], Callback(lambda *_: registered.give(None)))
        else:
            registered.give(None)
    core.gcs.wait(registered, "the creation of an actor")
    core.shared_references.wait([handle_id])
