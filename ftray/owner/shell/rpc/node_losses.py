"""Warnings about lost nodes: one summary for each node, and one for actors that wait for a replacement.

Role: shell, under the runtime's lock. Workers log summaries at a lower level, because their output reaches the driver
and there may be hundreds of them.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

from ftray.base import system
from ftray.base.backoff import Backoff
from ftray.base.ids import group_among, short
from ftray.base.wire.reactor import Reactor
from ftray.gcs.state.lifecycle import waits_for_node
from ftray.gcs.state.tables import ActorRecord

log = logging.getLogger("ftray.worker")

CHECK_MS = Backoff(500.0, 8_000.0)


def log_summary(node_id: bytes, why: str, tasks: int, objects: int, actors: int, warn: bool) -> None:
    """Logs what this process had on a node that has died."""
    log.log(
        logging.WARNING if warn else logging.INFO,
        "node %s was lost (%s). Affected here: %d running tasks, %d stored objects, %d actors. Tasks are retried and "
        "actors restarted within their limits; objects are reconstructed when they are needed.",
        short(node_id),
        why.removeprefix("its node is dead: "),
        tasks,
        objects,
        actors,
    )


class ActorWaits:
    """Explains actors that stay unplaced. `read_nodes(callback)` reads the node table.

    `on_unfitted(since_s)` is called when `unfitted` may have changed, now or at that Unix time."""

    def __init__(
        self,
        reactor: Reactor,
        read_nodes: Callable[[Callable[[list[Any]], None]], None],
        on_unfitted: Callable[[float | None], None],
    ) -> None:
        self._reactor = reactor
        self._read_nodes = read_nodes
        self.unplaced: dict[bytes, ActorRecord] = {}
        self._on_unfitted = on_unfitted
        self.unfitted: set[bytes] = set()
        """The unplaced actors that no live node fits."""
        self._fitted_s: dict[bytes, float] = {}
        """By unplaced actor: the last time at which a node may have fitted it."""
        self._period_ms = 0.0
        """0 while no check is scheduled."""
        self.reasons: dict[bytes, str] = {}
        """The wait reason of each actor that only a lost node could host."""

    def on_actor(self, actor_id: bytes, record: ActorRecord | None) -> None:
        if record is None or not waits_for_node(record):
            self.unplaced.pop(actor_id, None)
            self.reasons.pop(actor_id, None)
            self._fitted_s.pop(actor_id, None)
            if actor_id in self.unfitted:
                self.unfitted.remove(actor_id)
                self._on_unfitted(None)
        elif record.resources or record.where is not None:
            self.unplaced[actor_id] = record
            self._fitted_s.setdefault(actor_id, system.wall_time())
            if not self._period_ms:
                self._schedule(CHECK_MS.first)

    def _schedule(self, period_ms: float) -> None:
        self._period_ms = period_ms
        self._reactor.call_later(period_ms, self._check)

    def _check(self) -> None:
        if self.unplaced:
            self._read_nodes(self._on_nodes)
        else:
            self._period_ms = 0.0

    def _on_nodes(self, records: list[Any]) -> None:
        self._schedule(CHECK_MS.after(self._period_ms))
        try:
            from ftray.gcs.state.lost_resources import NodeTable  # few programs need it
        except OSError:  # no descriptor is left
            return
        nodes = NodeTable(records)
        warned = set(self.reasons.values())
        self.reasons = {}
        self.unfitted.clear()
        for actor_id, actor in self.unplaced.items():
            if nodes.fits(actor.resources, actor.where):
                self._fitted_s[actor_id] = system.wall_time()
                continue
            if group_among(actor.resources) is None:  # Else it waits for its group.
                self.unfitted.add(actor_id)
            if reason := nodes.awaited(actor.resources, actor.where):
                self.reasons[actor_id] = reason
                if reason not in warned:
                    warned.add(reason)
                    log.warning("actor %s %s", actor.class_name, reason)
        self._on_unfitted(min((self._fitted_s[actor_id] for actor_id in self.unfitted), default=None))
