"""Typed effects that the managers return and the leader's shell executes.

Role: pure data. `Submit` goes to the replica, everything else to a raylet or the log. Any effect may be repeated after
a leader change or a reconnection, so receivers deduplicate by actor and incarnation (or group and attempt, or job, or
node).
"""

from __future__ import annotations

from msgspec import Struct

from ftray.base.wire.values import Message
from ftray.gcs.state.commands import AnyCommand


class Submit(Struct, frozen=True):
    """Propose this command without a session, and pass the result to the manager's `on_result`."""

    command: AnyCommand


class ToNode(Struct, frozen=True):
    """Send a message to a raylet: `StartActor`, `StopActor`, `JobEnded`, or one about bundles."""

    node_id: bytes
    message: Message
    payload: bytes = b""


class ReportInfeasible(Struct, frozen=True):
    """No live node could ever hold the actor; `missing` compares its needs with the cluster."""

    actor_id: bytes
    incarnation: int
    missing: str


class Probe(Struct, frozen=True):
    """Connect to the node's endpoint and report the outcome to `NodeHealth.on_probe`."""

    node_id: bytes
    incarnation: int
    endpoint: str
    began_ms: float


class Suspect(Struct, frozen=True):
    """The node has missed its heartbeats: give it no new work until the next one."""

    node_id: bytes


type Effect = Submit | ToNode | ReportInfeasible | Probe | Suspect
