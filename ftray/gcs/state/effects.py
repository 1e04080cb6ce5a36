"""What the managers want done: typed effects, carried out by the leader's shell.

Role: pure data. `Submit` goes to the replica, everything else to a raylet or the log. Every effect may come again after
a change of leader or a new link, so receivers tell repeats by actor and incarnation (or group and attempt, or job,
or node).
"""

from __future__ import annotations

from typing import NamedTuple, TypeAlias

from ftray.gcs.state.commands import AnyCommand
from ftray.wire.values import Message


class Submit(NamedTuple):
    """Put this command to the replica, without a session; give the result to the manager's `on_result`."""

    command: AnyCommand


class ToNode(NamedTuple):
    """To a raylet, as it travels: `StartActor`, `StopActor`, `JobEnded`, and the messages about bundles."""

    node_id: bytes
    message: Message
    payload: bytes = b""


class ReportInfeasible(NamedTuple):
    """No live node could ever hold the actor; `missing` says what it needs and what there is."""

    actor_id: bytes
    incarnation: int
    missing: str


class Probe(NamedTuple):
    """Connect to the node's endpoint and tell `NodeHealth.on_probe` what came of it."""

    node_id: bytes
    incarnation: int
    endpoint: str
    began_ms: float


class Suspect(NamedTuple):
    """The node has missed its heartbeats: give it no new work until the next one."""

    node_id: bytes


Effect: TypeAlias = Submit | ToNode | ReportInfeasible | Probe | Suspect
