"""The workers that a `Client` shows, and their addresses.

Role: shell. Each CPU of a node counts as one of Dask's workers, with one thread, because that is what runs a task.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from ftray.api.context import nodes
from ftray.base.wire.placement import NODE_ID_LABELS

SCHEME = "dask+ftray"
SCHEDULER_ADDRESS = f"{SCHEME}://session"


def worker_address(node_id: str, number: int) -> str:
    return f"{SCHEME}://{node_id}:{number}"


def workers() -> dict[str, dict[str, Any]]:
    """A description of each worker, by address, with the fields of Dask's `scheduler_info`."""
    found: dict[str, dict[str, Any]] = {}
    for node in filter(lambda node: node["Alive"], nodes()):
        count = int(node["Resources"].get("CPU", 0))
        for number in range(count):
            found[worker_address(node["NodeID"], number)] = {
                "type": "Worker",
                "id": len(found),
                "name": len(found),
                "host": node["NodeManagerAddress"],
                "node_id": node["NodeID"],
                "nthreads": 1,
                "memory_limit": int(node["Resources"].get("memory", 0)) // count,
                "resources": node["Resources"],
                "status": "running",
            }
    return found


def nodes_of(names: Any) -> list[str]:
    """The ids of the nodes of workers, given by address, name or host. Raises ValueError if there is no such worker."""
    names = list(names) if isinstance(names, Iterable) and not isinstance(names, str) else [names]
    prefixes = {str(name).rpartition(":")[0] for name in names}
    found = {
        each["node_id"]
        for address, each in workers().items()
        if address.rpartition(":")[0] in prefixes or each["name"] in names or each["host"] in names
    }
    if not found:
        raise ValueError(f"the cluster has none of the workers {names!r}: `client.nthreads()` lists their addresses")
    return sorted(found)


def selector_of(names: Any) -> dict[str, str]:
    return {NODE_ID_LABELS[0]: f"in({','.join(nodes_of(names))})"}
