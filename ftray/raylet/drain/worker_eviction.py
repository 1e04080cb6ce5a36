"""Moves tasks, actors, bundles and owning workers off a draining node.

Role: shell, under the reactor's lock. At the deadline workers are interrupted, not killed, so that those that own
objects leave successors.
"""

from __future__ import annotations

from collections.abc import Hashable, Sequence, Set
from functools import partial

from ftray.base.ids import group_among, short, short_object
from ftray.base.wire.messages import ExitWorker, WorkerKillNotice
from ftray.base.wire.reactor import Reactor
from ftray.raylet.base.clients import Client, Clients
from ftray.raylet.base.node_info import NodeStatus
from ftray.raylet.base.successors import Owners
from ftray.raylet.drain.draining import DrainProgress
from ftray.raylet.leasing.actors import Actors, HostedActor
from ftray.raylet.leasing.leases import Leases
from ftray.raylet.leasing.placement_groups import PlacementGroups
from ftray.raylet.leasing.worker_setup import WorkerSetups
from ftray.raylet.scheduling import draining as d
from ftray.raylet.scheduling.cluster import ClusterView
from ftray.raylet.scheduling.resources import ResourceSet
from ftray.raylet.workers.pool import State
from ftray.raylet.workers.processes import Processes

ACK_WAIT_MS = 1_000.0
"""How long a task's owner may take to acknowledge that its worker will be ended."""
EXIT_MS = 2_000.0
"""An interrupted worker is killed after this time."""
OWNER_EXIT_MS = 30_000.0
"""Extra time for a worker whose objects others hold. It exits sooner by itself, unless native code holds the GIL."""


class WorkerEviction:
    """A `Drainable`."""

    def __init__(
        self,
        reactor: Reactor,
        status: NodeStatus,
        clients: Clients,
        processes: Processes,
        setups: WorkerSetups,
        leases: Leases,
        actors: Actors,
        groups: PlacementGroups,
        owners: Owners,
        view: ClusterView,
    ) -> None:
        self._reactor = reactor
        self._status = status
        self._clients = clients
        self._processes = processes
        self._setups = setups
        self._leases = leases
        self._actors = actors
        self._groups = groups
        self._owners = owners
        self._view = view
        self._why = ""
        self._marked: set[bytes] = set()
        """Workers that are interrupted once their lease owners have acknowledged."""
        self._exiting: dict[bytes, Client] = {}
        """Workers that were told to exit. A successor has the same id, but is another client."""
        self._transferring: dict[bytes, Client] = {}
        """The exiting workers that were idle."""

    def remaining(self, here: d.NodeContents, ending_jobs: Set[bytes]) -> d.NodeContents:
        hosted = self._actors.hosted.values()
        actors: dict[Hashable, bool] = {
            actor.token: _is_movable(actor) for actor in hosted if actor.job_id not in ending_jobs or not actor.owner
        }
        owners = {
            worker.worker_id
            for worker in self._leases.pool.workers.values()
            if (worker.owns or worker.state is State.KEEPING)
            and worker.state is not State.BUSY
            and worker.job_id not in ending_jobs
        } | {
            client.worker_id
            for client in self._clients.by_id.values()
            if not client.driver and client.job_id not in ending_jobs and self._is_exiting(client)
        }
        return here._replace(
            tasks=[lease.lease_id for lease in self._leases.by_id.values() if lease.job_id not in ending_jobs],
            actors=actors,
            bundles=self._groups.bundles.in_use(),
            owners=sorted(owners | self._owners.pending()),
            unschedulable={actor.token for actor in hosted if self._is_unschedulable(actor)},
        )

    def _is_exiting(self, client: Client) -> bool:
        """Only a worker's very last message shows whether it needs a successor."""
        return client.exit_reason is not None or self._exiting.get(client.worker_id) is client

    def _is_unschedulable(self, actor: HostedActor) -> bool:
        """Whether no other node could host the actor. One in a placement group waits for the group indefinitely."""
        if not actor.worker_id or group_among(actor.resources) is not None:
            return False
        return not self._view.can_host(ResourceSet.of(actor.resources), actor.where)

    def evict(self, effects: Sequence[d.Effect], here: d.NodeContents, progress: DrainProgress) -> None:
        why = self._why = f"its node is drained ({progress.reason})"
        hosted = self._actors.hosted.values()
        ending = {each.token for each in effects if isinstance(each, d.MoveActor | d.EndActor)}
        supervisors = {actor.token for actor in hosted if actor.is_supervisor}
        progress.not_moved += [text for actor in hosted if actor.token in ending and (text := _obstacle(actor, here))]
        for effect in effects:
            self._run(effect, why, supervisors, progress)
        progress.staying = [text for actor in hosted if not actor.moving and (text := _obstacle(actor, here))]

    def _run(self, effect: d.Effect, why: str, supervisors: Set[object], progress: DrainProgress) -> None:
        match effect:
            case d.RecallLease(lease_id):
                self._reclaim(lease_id)
            case d.EndTask(lease_id):
                self._end_task(lease_id, progress)
            case d.MoveActor(token, now) if client := self._actors.begin_move(token, why):
                if now or self._setups.is_under_way(client):
                    self._interrupt(client, why, moves=True)
                else:
                    client.link.send(ExitWorker(why, moves=True, only_lossless=self._status.only_lossless))
            case d.EndActor(token):
                reason = why if token in supervisors else f"{why}, and it may not be restarted"
                if client := self._actors.begin_move(token, reason):
                    self._interrupt(client, reason)
            case d.ReturnBundles(bundles):
                self._groups.return_bundles(bundles.group_id, bundles.attempt, why)
            case d.StartOwnerTransfer(worker_id, now):
                self._transfer_ownership(worker_id, now)

    def on_successor_ready(self, worker_id: bytes, endpoint: str) -> None:
        if self._status.draining:  # the drain began after the successor was requested
            self._transfer_ownership(worker_id, now=False)

    def _transfer_ownership(self, worker_id: bytes, now: bool) -> None:
        """Makes a worker leave a successor on another node; `now`: without waiting for its tasks."""
        client = self._clients.by_id.get(worker_id)
        if client is None or client.exit_reason is not None:
            return
        if not self._is_exiting(client) or (now and self._transferring.get(worker_id) is client):
            self._exiting[worker_id] = self._transferring[worker_id] = client
            client.link.send(ExitWorker(self._why, moves=True, now=now))

    def _interrupt(self, client: Client, why: str, moves: bool = False) -> None:
        """Makes a worker abandon what it runs, transfer ownership and exit. It is killed if that takes too long.
        `moves`: it is an actor that restarts on another node."""
        if self._setups.is_under_way(client):
            self._processes.kill(client.worker_id, why)
            return
        self._exiting[client.worker_id] = client
        client.link.send(ExitWorker(why, moves=moves, now=True))
        self._reactor.call_later(EXIT_MS, partial(self._on_exit_timeout, client, why, spare_owner=True))

    def _on_exit_timeout(self, client: Client, why: str, spare_owner: bool = False) -> None:
        if client.gone:
            return
        worker = self._leases.pool.workers.get(client.worker_id)
        if spare_owner and worker is not None and worker.owns:
            self._reactor.call_later(OWNER_EXIT_MS, partial(self._on_exit_timeout, client, why))
        else:
            self._processes.kill(client.worker_id, why)

    def _reclaim(self, lease_id: int) -> None:
        lease = self._leases.by_id[lease_id]
        worker = self._clients.by_id.get(lease.worker_id)
        if worker is None or self._setups.is_under_way(worker):
            self._leases.revoke(lease, self._why)  # its owner does not have it yet
        else:
            self._leases.reclaim(lease)

    def _end_task(self, lease_id: int, progress: DrainProgress) -> None:
        lease = self._leases.by_id[lease_id]
        self._marked.add(lease.worker_id)
        if not lease.retriable and self._clients.owner(lease.client_id) is not None:
            progress.not_moved.append(f"a task in worker {short(lease.worker_id)}, which may not be retried")
        self._clients.send(lease.client_id, WorkerKillNotice(lease.worker_id, self._why, drained=True))
        self._reactor.call_later(ACK_WAIT_MS, partial(self.interrupt_marked, lease.worker_id))

    def interrupt_marked(self, worker_id: bytes) -> None:
        """The worker's lease owner has acknowledged, or is late."""
        if worker_id in self._marked:
            self._marked.discard(worker_id)
            self._leases.pool.retire(worker_id)
            if (client := self._clients.by_id.get(worker_id)) is not None:
                self._interrupt(client, self._why)


def _is_movable(actor: HostedActor) -> bool:
    """A submitted job would start from its beginning, so it gets until the deadline to finish."""
    return not actor.worker_id or (actor.outlives_drain and not actor.is_supervisor)


def _obstacle(actor: HostedActor, here: d.NodeContents) -> str:
    """For display; empty if the actor can move, or ends with its driver."""
    movable = here.actors.get(actor.token)
    if movable is None or (movable and actor.token not in here.unschedulable):
        return ""
    if actor.is_supervisor:
        return "a submitted job that has not finished"
    why = "no other node could host" if movable else "may not be restarted"
    return f"actor {actor.class_name} ({short_object(actor.actor_id)}), which {why}"
