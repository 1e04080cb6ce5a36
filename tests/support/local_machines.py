"""The autoscaler's local provider, used without an autoscaler."""

from __future__ import annotations

from ftray.autoscaler.provider import ClusterAccess, Launch
from ftray.autoscaler.providers.local import LocalProvider
from ftray.autoscaler.spec import NodeType


def provider_at(root: str, cluster_id: str = "c1") -> LocalProvider:
    return LocalProvider(ClusterAccess(name="test", cluster_id=cluster_id, token="ab" * 32, session_root=root))


def launch_of(*arguments: str) -> Launch:
    return Launch(launch_id="01", node_type=NodeType(name="worker", resources={}), arguments=arguments)
