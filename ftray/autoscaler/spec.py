"""The autoscaler's configuration: node types, limits and the provider.

Role: pure data. `cluster_file.py` reads it from a user's file.
"""

from __future__ import annotations

from typing import Annotated, Any, Literal

import msgspec

FilePath = Annotated[str, msgspec.Meta(extra={"path": True})]
"""The type of a setting that names a file or folder. In a cluster file it may be relative to that file."""

MovedActors = Literal["never", "lossless", "restartable"]


class NodeType(msgspec.Struct, kw_only=True, frozen=True):
    """A kind of node that the autoscaler may launch."""

    name: str
    resources: dict[str, float]
    """What one node offers: `CPU`, `GPU`, `memory` in bytes, and custom resources."""
    labels: dict[str, str] = {}
    min_nodes: int = 0
    max_nodes: int = 0
    object_store_bytes: int | None = None
    options: dict[str, Any] = {}
    """Settings for the provider, valid as its `NodeOptions`."""


class ClusterSpec(msgspec.Struct, kw_only=True, frozen=True):
    """What the autoscaler may launch, and where."""

    name: str
    node_types: tuple[NodeType, ...]
    provider: str = "local"
    provider_options: dict[str, Any] = {}
    """Settings for the provider, valid as its `Options`."""
    max_nodes: int | None = None
    """The limit for all types together."""
    idle_timeout_s: float = 60.0
    """How long a node stays without work."""
    join_timeout_s: float = 300.0
    """How long a machine that has left the provider's queue may take to start, and then to join the cluster."""
    move_idle_actors: MovedActors = "lossless"
    """Which idle actors are restarted elsewhere to free a node: durable ones, or all."""
