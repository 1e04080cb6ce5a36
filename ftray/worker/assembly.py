"""Wires up the components of a core, for drivers and workers alike."""

from __future__ import annotations

from ftray.gcs.client import GcsClient
from ftray.ownership.reconstruction import Reconstruction
from ftray.serialization.codec import set_default_ref_loader
from ftray.worker.core import Core
from ftray.worker.objects.access import ObjectPlane
from ftray.worker.objects.borrowing import Peers
from ftray.worker.objects.refs import ObjectRef
from ftray.worker.rpc.gcs_access import GcsAccess
from ftray.worker.rpc.liveness import Liveness
from ftray.worker.rpc.raylet_client import RayletClient
from ftray.worker.submission.actor_submitter import ActorClient
from ftray.worker.submission.cancellation import Canceller
from ftray.worker.submission.placement_groups import Groups
from ftray.worker.submission.recovery import Recovery
from ftray.worker.submission.resubmission import Resubmitter
from ftray.worker.submission.streams import Streams
from ftray.worker.submission.task_manager import Outcomes
from ftray.worker.submission.task_submitter import Submitter


def assemble(core: Core, session_dir: str) -> None:
    """Creates the components of `core`, without connecting."""
    core.objects = ObjectPlane(core)
    core.liveness = Liveness(core)
    core.peers = Peers(core, ObjectRef)
    core.raylet = RayletClient(core)
    core.outcomes = Outcomes(core)
    core.submitter = Submitter(core)
    core.streams = Streams(core)
    core.actors = ActorClient(core)
    core.canceller = Canceller(core)
    assemble_recovery(core)
    core.groups = Groups(core)
    core.gcs = GcsAccess(
        GcsClient(core.runtime.reactor, [f"unix:{session_dir}/sockets/gcs.sock"], core.runtime.worker_id)
    )
    set_default_ref_loader(core.peers.ref_loader(None))


def assemble_recovery(core: Core) -> None:
    """Adds recovery to a core that has its object and task components."""
    tasks = Resubmitter(core.submitter, core.actors, core.canceller, core.outcomes, core.streams)
    core.reconstruction = Reconstruction(core.runtime.table, core.runtime.states, tasks)
    core.recovery = Recovery(
        core.reconstruction, core.runtime.states, tasks, core.objects, core.raylet, core.runtime.reactor,
        lambda: core.runtime.config.lineage_bytes_max, core.runtime.flush,
    )  # fmt: skip
