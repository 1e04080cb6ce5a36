"""Registers the actors that a durable actor creates, so that they outlive its process.

Role: shell. The GCS ends an actor when its owner's process dies, but a durable actor's state keeps the handle. So the
child is *adopted*: it is registered with the owner of the durable actor, or as detached if that has none. Its handle
object still belongs to its creator, or the creator's successor, which ends it with the last handle.
"""

from __future__ import annotations

from functools import partial

import msgspec

from ftray.api.cluster.gcs_queries import ask_gcs
from ftray.gcs.state.commands import RegisterActor
from ftray.gcs.state.tables import JobState, Table
from ftray.wire.messages import ActorCreation
from ftray.worker.core import Core


def have_adopted(core: Core, parent_id: bytes, creation: ActorCreation, register: RegisterActor) -> RegisterActor:
    """The registration for a child of the durable actor in this process. Marks `creation` if it is adopted."""
    read = partial(ask_gcs, core, "the creation of an actor", core.gcs.client.read)
    parent = read(Table.ACTORS, parent_id)
    if parent is None:
        return register
    if parent.detached:
        job = read(Table.JOBS, register.job_id)
        if job is None or job.state is JobState.FINISHED:  # the GCS takes no more detached actors of this job
            return register
    creation.adopted = True
    if register.name and not register.get_if_exists and core.runtime.outbox is not None:
        core.runtime.outbox.before_creating(register.actor_id, register.name)
    node_id = register.owner_node_id if parent.detached else parent.owner_node_id
    return msgspec.structs.replace(
        register, owner_worker_id=parent.owner_worker_id, owner_node_id=node_id, detached=parent.detached
    )
