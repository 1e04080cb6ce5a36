"""The components of a node that its queries read.

Role: data. A report such as `ftray status` reads most of a node, so the modules that build reports take these together.
Nothing outside `raylet/admin` may take them: a component that decides something takes only its collaborators.
"""

from __future__ import annotations

from typing import NamedTuple

from ftray.base.ids import host_of, without_addresses
from ftray.base.wire.reactor import Reactor
from ftray.gcs.client import GcsClient
from ftray.raylet.base.clients import Clients
from ftray.raylet.base.node_info import NodeInfo
from ftray.raylet.base.services import Services
from ftray.raylet.base.worker_queries import WorkerQueries
from ftray.raylet.cluster.far_nodes import FarNodes
from ftray.raylet.cluster.load_reports import LoadReports
from ftray.raylet.cluster.peers import PeerNodes
from ftray.raylet.leasing.actors import Actors
from ftray.raylet.leasing.cluster_demand import ClusterDemand
from ftray.raylet.leasing.leases import Leases
from ftray.raylet.leasing.placement_groups import PlacementGroups
from ftray.raylet.leasing.worker_supervisor import WorkerSupervisor
from ftray.raylet.memory.node.monitor import MemoryMonitor
from ftray.raylet.objects.pull_manager import PullManager
from ftray.raylet.objects.store_service import StoreService
from ftray.raylet.workers.processes import Processes


class NodeParts(NamedTuple):
    reactor: Reactor
    services: Services
    info: NodeInfo
    gcs: GcsClient
    clients: Clients
    queries: WorkerQueries
    processes: Processes
    peers: PeerNodes
    loads: LoadReports
    far: FarNodes
    store: StoreService
    pulls: PullManager
    leases: Leases
    actors: Actors
    groups: PlacementGroups
    demand: ClusterDemand
    supervisor: WorkerSupervisor
    memory: MemoryMonitor


def node_resources(amounts: dict[str, float], endpoint: str) -> dict[str, float]:
    """The amounts without the resources that placement group bundles add, and those of addresses."""
    listed = without_addresses(amounts, host_of(endpoint))
    return {name: amount for name, amount in listed.items() if "_group_" not in name}
