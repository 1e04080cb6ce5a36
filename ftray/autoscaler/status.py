"""What the autoscaler does and why, for `ftray status`, the dashboard and metrics.

Role: pure data. The leading head builds it on request, and sends it as JSON. Lists are cut at a fixed length; counts
are complete.
"""

from __future__ import annotations

import msgspec


class TypeStatus(msgspec.Struct, kw_only=True):
    name: str
    resources: dict[str, float]
    min_nodes: int
    max_nodes: int
    launching: int = 0
    running: int = 0
    """Nodes that have joined, including the idle ones."""
    idle: int = 0
    removing: int = 0
    backoff_s: float = 0.0
    """How long until this type is launched again, after a failure."""
    backoff_reason: str = ""


class LaunchStatus(msgspec.Struct, kw_only=True):
    launch_id: str
    node_type: str
    state: str
    """`requested`, `pending` (queued by the provider), `joining`, `running`, `idle`, `draining` or `terminating`."""
    reason: str
    age_s: float
    machine: str = ""
    """The provider's name for the machine."""
    node_id: str = ""


class DemandStatus(msgspec.Struct, kw_only=True):
    kind: str
    """`task`, `actor`, `placement group` or `request` (from `request_resources`)."""
    shape: str
    """The resources and constraints, as text."""
    count: int
    reason: str


class Decision(msgspec.Struct, kw_only=True):
    time_s: float
    """Seconds since the epoch."""
    text: str


class Status(msgspec.Struct, kw_only=True):
    name: str
    provider: str
    state: str
    """`running`; `removing` or `stopped` after a request to remove all machines; `unknown` if no leader answers."""
    error: str = ""
    """Why the provider can't be used, or why the state is unknown."""
    backoff_s: float = 0.0
    """How long until the provider is called again, after that error."""
    age_s: float | None = None
    """The age of the provider's last list of machines; None before the first. All else is current."""
    max_nodes: int | None = None
    machines: int = 0
    node_types: list[TypeStatus] = []
    launches: list[LaunchStatus] = []
    waiting: list[DemandStatus] = []
    """Demand that waits for a launch, a limit or a backoff."""
    infeasible: list[DemandStatus] = []
    """Demand that no node and no node type fits."""
    decisions: list[Decision] = []
    """The latest of this leader, oldest first."""
    totals: dict[str, int] = {}
    """Counts of `launched`, `failed` and `removed` machines since this head became the leader."""
