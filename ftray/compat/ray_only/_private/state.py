"""Ray's private view of the cluster. Its functions need a session."""

from __future__ import annotations

from typing import Any

import ftray
from ftray.api.context import get_node_ip_address
from ftray.api.placement_groups import PlacementGroup, placement_group_table
from ftray.api.timeline import timeline
from ftray.base.wire.filters import LIMIT_MAX
from ftray.compat.raylibs import cluster
from ftray.compat.raylibs.cluster import actors, nodes, total_resources_per_node
from ftray.compat.resources import available_resources, available_resources_per_node, cluster_resources

__all__ = [
    "GlobalState", "actors", "available_resources", "available_resources_per_node", "cluster_resources",
    "current_node_id", "jobs", "node_ids", "nodes", "state", "timeline", "total_resources_per_node", "workers",
]  # fmt: skip


def current_node_id() -> str:
    """The `node:<ip>` resource of this process's node."""
    return f"node:{get_node_ip_address()}"


def node_ids() -> list[str]:
    """The `node:<ip>` resource of each live node that offers one."""
    return [name for row in nodes() if (name := f"node:{row['NodeManagerAddress']}") in row["Resources"]]


def jobs() -> list[dict[str, Any]]:
    """The jobs that have had a driver. Times are milliseconds since the epoch, or 0 if unknown."""
    from ftray.util.state import list_jobs

    return [
        {
            "JobID": job.job_id,
            "DriverIPAddress": job.driver_info.node_ip_address,
            "DriverPid": int(job.driver_info.pid),
            "StartTime": job.start_time or 0,
            "EndTime": job.end_time or 0,
            "IsDead": job.status not in ("PENDING", "RUNNING"),
            "Entrypoint": job.entrypoint,
        }
        for job in list_jobs(limit=LIMIT_MAX)
        if job.driver_info is not None
    ]


def workers() -> dict[str, dict[str, Any]]:
    """The live workers by id, without drivers."""
    from ftray.util.state import list_workers

    return {
        worker.worker_id: {"node_ip_address": worker.ip}
        for worker in list_workers(limit=LIMIT_MAX, raise_on_missing_output=False)
        if worker.is_alive and worker.worker_type == "WORKER"
    }


class GlobalState:
    """The same answers under the names of Ray's tables. Each instance uses this process's session."""

    actor_table = staticmethod(actors)
    job_table = staticmethod(jobs)
    node_table = staticmethod(nodes)
    workers = staticmethod(workers)
    chrome_tracing_dump = staticmethod(timeline)
    cluster_resources = staticmethod(cluster_resources)
    available_resources = staticmethod(available_resources)
    total_resources_per_node = staticmethod(total_resources_per_node)
    available_resources_per_node = staticmethod(available_resources_per_node)
    _available_resources_per_node = available_resources_per_node
    get_cluster_config = staticmethod(cluster.get_cluster_config)
    get_draining_nodes = staticmethod(cluster.get_draining_nodes)
    get_max_resources_from_cluster_config = staticmethod(cluster.get_max_resources_from_cluster_config)

    def placement_group_table(self, placement_group_id: ftray.PlacementGroupID | None = None) -> dict[str, Any]:
        """The group with this id, which is empty if there is none; or all groups by id."""
        return placement_group_table(None if placement_group_id is None else PlacementGroup(placement_group_id))

    def get_placement_group_by_name(self, placement_group_name: str, ray_namespace: str) -> dict[str, Any] | None:
        group_id = cluster.named_group_id(ray_namespace, placement_group_name)
        return None if group_id is None else self.placement_group_table(group_id)


state = GlobalState()
