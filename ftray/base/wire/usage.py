"""The usage reports that nodes send to the autoscaler, as MessagePack replies to its `usage` query.

Role: pure data. Leases are reported by their owners' node, together with the unmet demand. So one report never counts a
task both as waiting and as running, as reports from two nodes could.
"""

from __future__ import annotations

import msgspec

from ftray.base.wire.placement import Where


class Launchable(msgspec.Struct, frozen=True):
    """A node type that the autoscaler may launch."""

    name: str
    resources: dict[str, float]
    labels: dict[str, str]


class ClassUsage(msgspec.Struct, array_like=True, frozen=True):
    """One scheduling class of one owner."""

    resources: dict[str, float]
    where: Where | None
    waiting: int
    """Leases that are wanted and not granted."""
    held: dict[bytes, int]
    """Leases by node."""


class Resting(msgspec.Struct, frozen=True):
    """A node is busy only with restartable actors, and none of them has worked lately."""

    lossless: bool
    """None of them would lose state by a restart."""
    size_bytes: int


class NodeUsage(msgspec.Struct, frozen=True):
    busy: bool = False
    """The node has had a lease, an actor, a bundle or a driver since its last report."""
    classes: tuple[ClassUsage, ...] = ()
    queued_actors: tuple[bytes, ...] = ()
    """Actors that were placed here, and wait for tasks to release resources."""
    resting: Resting | None = None
    spare_bytes: int | None = None
    """The memory that it could give to more actors, if that is known."""
