"""The calls of Ray's GCS client that its libraries make, answered by ftray's heads.

Role: shell. It uses this process's session, whatever address it is given. A question about nodes that exceeds its
timeout raises GcsUnavailableError, which is Ray's RpcError. The key-value store waits for the heads.
"""

from __future__ import annotations

import contextlib
from importlib import import_module
from types import SimpleNamespace
from typing import Any, NamedTuple

import ftray
from ftray.api.context import ask_node
from ftray.base import system
from ftray.base.ids import host_of
from ftray.base.wire.node_queries import GetResources
from ftray.base.wire.placement import is_driver_node, labels_of
from ftray.base.wire.threads import start_thread
from ftray.compat.raylibs import cluster, large_values, process
from ftray.exceptions import FtrayError
from ftray.experimental import internal_kv
from ftray.gcs.state.tables import NodeState

RESOURCES_PERIOD_S = 1.0
"""Serve's controller asks for free resources ten times a second, and each refresh queries all nodes."""


class NodeInfo(NamedTuple):
    state: int
    node_name: str
    instance_id: str
    labels: dict[str, str]
    resources_total: dict[str, float]


class NodeUsage(NamedTuple):
    node_id: bytes
    resources_available: dict[str, float]


class _FreeResources:
    """The last answer of the nodes. Later ones are fetched by a thread, since a node that has just died delays them."""

    def __init__(self) -> None:
        self._nodes: list[NodeUsage] | None = None
        self._due_s = 0.0

    def get(self) -> list[NodeUsage]:
        if self._nodes is None:
            self._refresh()
        elif system.monotonic() >= self._due_s:
            self._due_s = float("inf")
            start_thread("ftray-resources", self._refresh)
        return self._nodes or []

    def _refresh(self) -> None:
        with contextlib.suppress(FtrayError):
            nodes = ask_node(GetResources(per_node=True)).get("per_node", {})
            self._nodes = [NodeUsage(bytes.fromhex(node_id), free) for node_id, free in nodes.items()]
        self._due_s = system.monotonic() + RESOURCES_PERIOD_S


class GcsClient:
    def __init__(self, address: str | None = None, **options: Any) -> None:
        self._free = _FreeResources()

    @property
    def address(self) -> str:
        return process.cluster_address()

    def internal_kv_exists(self, key: bytes, namespace: bytes | None = None, timeout: float | None = None) -> bool:
        return internal_kv._internal_kv_exists(key, namespace=namespace)

    def internal_kv_keys(
        self, prefix: bytes, namespace: bytes | None = None, timeout: float | None = None
    ) -> list[bytes]:
        return internal_kv._internal_kv_list(prefix, namespace=namespace)

    def internal_kv_get(self, key: bytes, namespace: bytes | None = None, timeout: float | None = None) -> Any:
        return large_values.get(namespace, key)

    def internal_kv_put(
        self,
        key: bytes,
        value: bytes,
        overwrite: bool = False,
        namespace: bytes | None = None,
        timeout: float | None = None,
    ) -> int:
        """The number of keys that were added."""
        return int(not large_values.put(namespace, key, value, overwrite))

    def internal_kv_del(
        self, key: bytes, del_by_prefix: bool, namespace: bytes | None = None, timeout: float | None = None
    ) -> Any:
        keys = internal_kv._internal_kv_list(key, namespace=namespace) if del_by_prefix else [key]
        return sum(large_values.delete(namespace, each) for each in keys)

    def get_all_node_info(
        self, timeout: float | None = None, state_filter: int | None = None
    ) -> dict[ftray.NodeID, NodeInfo]:
        states = import_module("ray.core.generated.gcs_pb2").GcsNodeInfo
        nodes = {
            ftray.NodeID(node.node_id): NodeInfo(
                states.ALIVE if node.state is NodeState.ALIVE else states.DEAD,
                host_of(node.endpoint),
                "",
                dict(labels_of(node.node_id, node.labels)),
                dict(node.resources),
            )
            for node in cluster.node_records(timeout)
            if not is_driver_node(node.labels)
        }
        return {node_id: node for node_id, node in nodes.items() if state_filter in (None, node.state)}

    def get_all_resource_usage(self, timeout: float | None = None) -> Any:
        return SimpleNamespace(resource_usage_data=SimpleNamespace(batch=self._free.get()))

    def get_draining_nodes(self, timeout: float | None = None) -> dict[str, int]:
        return cluster.get_draining_nodes(timeout)
