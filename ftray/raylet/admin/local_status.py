"""Describes this node for `ftray status`: its resources, processes, leases, actors and store."""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import TYPE_CHECKING, Any

from ftray.base import system
from ftray.base.holds import Hold
from ftray.base.ids import host_of, without_addresses
from ftray.gcs.client import GcsClient
from ftray.raylet.base.clients import Clients
from ftray.raylet.base.node_info import NodeInfo
from ftray.raylet.leasing.actors import Actors
from ftray.raylet.leasing.cluster_demand import ClusterDemand
from ftray.raylet.leasing.leases import Leases
from ftray.raylet.leasing.placement_groups import PlacementGroups
from ftray.raylet.leasing.worker_supervisor import WorkerSupervisor
from ftray.raylet.objects.pull_manager import PullManager
from ftray.raylet.objects.store_service import StoreService
from ftray.raylet.scheduling.bundles import BundleToken
from ftray.raylet.workers.pool import State
from ftray.raylet.workers.processes import Processes

if TYPE_CHECKING:
    from ftray.base.wire.query_answers import NodeState


class LocalStatus:
    def __init__(
        self,
        info: NodeInfo,
        gcs: GcsClient,
        clients: Clients,
        processes: Processes,
        store: StoreService,
        pulls: PullManager,
        leases: Leases,
        actors: Actors,
        groups: PlacementGroups,
        demand: ClusterDemand,
        supervisor: WorkerSupervisor,
        exposed: Callable[[], list[str]],
    ) -> None:
        self._exposed = exposed
        self._info = info
        self._gcs = gcs
        self._clients = clients
        self._processes = processes
        self._store = store
        self._pulls = pulls
        self._leases = leases
        self._actors = actors
        self._groups = groups
        self._demand = demand
        self._supervisor = supervisor

    def snapshot(self, running: dict[bytes, str], idle_actors: Collection[bytes] = ()) -> NodeState:
        """This node's own status, with the tasks that its workers reported in `running`."""
        info = self._info
        scheduler = self._leases.scheduler
        throttled = sorted({name for client in self._clients.by_id.values() for name in client.throttled})
        return {
            "node": {
                "node_id": info.node_id.hex(),
                "pid": system.getpid(),
                "head": info.head,
                "labels": info.labels,
                "session_dir": info.session_dir,
                "raylet_endpoint": info.raylet_endpoint,
                "gcs_endpoints": list(info.gcs_endpoints),
                "gcs_connected": self._gcs.connected,
            },
            "resources": {
                "total": node_resources(scheduler.total, info.address),
                "available": node_resources(scheduler.available, info.address),
            },
            "bundles": [
                {
                    "group_id": row.group_id.hex(),
                    "attempt": row.attempt,
                    "stage": row.stage,
                    "bundles": {str(index): resources for index, resources in row.bundles.items()},
                    "reason": row.reason,
                }
                for row in self._groups.bundles.rows()
            ],
            "workers": self._worker_rows(running, idle_actors),
            "drivers": [
                {
                    "worker_id": client.worker_id.hex(),
                    "pid": client.pid,
                    "job_id": client.job_id.hex(),
                    "entrypoint": client.entrypoint,
                    "namespace": job.namespace if (job := self._clients.jobs.get(client.job_id)) is not None else "",
                }
                for client in self._clients.by_id.values()
                if client.driver
            ],
            "leases": [self._lease_row(row) for row in scheduler.leases()],
            "demands": [self._demand_row(row) for row in scheduler.demands()],
            "infeasible": [
                {
                    "client": client_id.hex(),
                    "class_id": class_id,
                    "name": self._class_name(client_id, class_id),
                    "missing": text,
                }
                for (client_id, class_id), text in self._leases.infeasible.items()
            ],
            "waiting_tasks": [
                *self._demand.awaiting(),
                *({"name": name, "reason": Hold.UNREAD_RESULTS.value} for name in throttled),
            ],
            "actors": [
                {
                    "actor_id": actor.actor_id.hex(),
                    "incarnation": actor.incarnation,
                    "class_name": actor.class_name,
                    "stage": actor.stage.name,
                    "job_id": actor.job_id.hex(),
                    "worker_id": actor.worker_id.hex(),
                    "stopping": actor.stopping,
                }
                for actor in self._actors.hosted.values()
            ],
            "exposed": self._exposed(),
            "store": self._store.usage(),
            "transfers": self._pulls.usage(),
        }

    def start_times(self) -> dict[str, int]:
        """When this node, its processes and its actors' current incarnations started, in epoch ms by hex id."""
        times = {self._info.node_id: self._info.started_s}
        for client in self._clients.by_id.values():
            times[client.worker_id] = client.started_s
            if (actor := self._actors.in_worker(client.worker_id)) is not None:
                times[actor.actor_id] = system.wall_time() - system.monotonic() + client.since_ms / 1000
        return {key.hex(): round(time_s * 1000) for key, time_s in times.items()}

    def _worker_rows(self, running: dict[bytes, str], idle_actors: Collection[bytes]) -> list[dict[str, Any]]:
        rows = []
        for worker in self._leases.pool.workers.values():
            process = self._processes.by_id.get(worker.worker_id)
            client = self._clients.by_id.get(worker.worker_id)
            actor = self._actors.in_worker(worker.worker_id)
            runs = running.get(worker.worker_id)
            if runs is None:
                runs = self._supervisor.activity(client) if client is not None else ""
            rows.append(
                {
                    "worker_id": worker.worker_id.hex(),
                    "pid": process.pid if process is not None else 0,
                    "state": worker.state.name,
                    "job_id": worker.job_id.hex(),
                    "blocked": worker.blocked,
                    "idle": worker.state is State.IDLE or worker.worker_id in idle_actors,
                    "lease_id": client.lease_id if client is not None else 0,
                    "running": runs,
                    "actor_id": actor.actor_id.hex() if actor is not None else "",
                    "node_id": self._gcs.node_id.hex(),
                }
            )
        return rows

    def _lease_row(self, row: Any) -> dict[str, Any]:
        lease = self._leases.by_id.get(row.lease_id)
        return {
            "lease_id": row.lease_id,
            "owner": row.client.hex(),
            **self._purpose(row),
            "worker_id": lease.worker_id.hex() if lease is not None else "",
            "resources": dict(row.resources),
            "blocked": row.blocked,
            "recalled": row.recalled,
            "gpus": list(row.gpus),
        }

    def _demand_row(self, row: Any) -> dict[str, Any]:
        return {
            "client": row.client.hex(),
            "class_id": row.class_id,
            **self._purpose(row),
            "want": row.want,
            "held": row.held,
            "resources": dict(row.resources),
            "missing": row.missing,
        }

    def _purpose(self, row: Any) -> dict[str, str]:
        """What a lease or a demand is for."""
        is_bundle = type(row.token) is BundleToken
        name = "a placement group" if is_bundle else self._class_name(row.client, row.class_id)
        actor_id = row.token[0].hex() if isinstance(row.token, tuple) and not is_bundle else ""
        return {"name": name, "actor": actor_id, "job_id": row.job_id.hex()}

    def _class_name(self, client_id: bytes, class_id: int) -> str:
        client = self._clients.owner(client_id)
        return client.class_names.get(class_id, "") if client is not None else ""


def node_resources(amounts: dict[str, float], endpoint: str) -> dict[str, float]:
    """The amounts without the resources that placement group bundles add, and those of addresses."""
    listed = without_addresses(amounts, host_of(endpoint))
    return {name: amount for name, amount in listed.items() if "_group_" not in name}
