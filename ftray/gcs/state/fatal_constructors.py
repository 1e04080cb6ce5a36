"""Finds the actors whose constructors kill their nodes. Such a start spends no restart, so nothing else would end them.

Role: pure, a part of the leader's actor manager; `ftray/base/fatal_work.py` has the rules. A new leader counts from
zero.
"""

from __future__ import annotations

from msgspec import Struct

from ftray.base import fatal_work
from ftray.base.fatal_work import Loss, Losses, NodeDeaths
from ftray.base.wire.domains import domain_of
from ftray.gcs.state.failures import KILLED_BY_REQUEST
from ftray.gcs.state.lifecycle import waits_for_node
from ftray.gcs.state.tables import ActorRecord, ActorState, NodeRecord, NodeState

REVIEW_MS = 2 * fatal_work.TOGETHER_MS


class _Start(Struct):
    node_id: bytes
    at_ms: float
    trial_ms: float
    """0 unless it is a trial."""


class _History(Struct):
    losses: Losses
    was_trial: bool = False


class FatalConstructors:
    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._deaths = NodeDeaths()
        self._alive: set[bytes] = set()
        self._died: list[tuple[NodeRecord, dict[bytes, _Start]]] = []
        """The nodes that have died since the last `tick`, and the starts that they ended."""
        self._starts: dict[bytes, _Start] = {}
        self._histories: dict[bytes, _History] = {}

    def on_node(self, node: NodeRecord) -> None:
        if node.state is NodeState.ALIVE:
            self._alive.add(node.node_id)
        elif node.node_id in self._alive:
            self._alive.remove(node.node_id)
            ended = [actor_id for actor_id, start in self._starts.items() if start.node_id == node.node_id]
            for actor_id in ended:
                self._histories.setdefault(actor_id, _History(Losses()))
            self._died.append((node, {actor_id: self._starts.pop(actor_id) for actor_id in ended}))

    def on_actor(self, actor_id: bytes, actor: ActorRecord | None) -> None:
        """The change of a dead node precedes those of its actors."""
        if actor is not None and actor.state is ActorState.PLACING:
            return
        self._starts.pop(actor_id, None)
        if actor is None or not waits_for_node(actor):
            self._histories.pop(actor_id, None)

    def on_placed(self, actor_id: bytes, node_id: bytes, now_ms: float) -> None:
        evidence = self._evidence(actor_id)
        self._starts[actor_id] = _Start(node_id, now_ms, 0.0 if evidence is None else fatal_work.trial_ms(evidence))

    def tick(self, now_ms: float) -> None:
        """Call it before the queries."""
        for node, starts in self._died:
            is_spot = domain_of(node.endpoint, node.labels, node.resources).is_spot
            is_requested = node.cause is not None and KILLED_BY_REQUEST in node.cause.reason
            self._deaths.on_death(node.node_id, now_ms, is_spot, bool(node.draining) or is_requested)
            for actor_id, start in starts.items():
                if (history := self._histories.get(actor_id)) is not None:
                    ran_ms = now_ms - start.at_ms
                    history.was_trial = ran_ms < start.trial_ms
                    self._deaths.on_loss(history.losses, Loss(node.node_id, now_ms, ran_ms))
        self._died.clear()

    def verdict(self, actor: ActorRecord, now_ms: float) -> str:
        """Why a waiting actor must not start again; empty if it may."""
        history = self._histories.get(actor.actor_id)
        if history is None or not history.was_trial or now_ms < history.losses.attempts[-1].at_ms + REVIEW_MS:
            return ""
        evidence = self._deaths.verdict(history.losses, self._limit)
        return fatal_work.describe(f"the constructor of {actor.class_name}", evidence) if evidence else ""

    def awaits_trial(self, actor_id: bytes, now_ms: float) -> bool:
        """Whether the actor's next start is a trial that cannot begin yet. Ask again after `REVIEW_MS`."""
        if self._evidence(actor_id) is None:
            return False
        last = self._histories[actor_id].losses.attempts[-1]
        others = (start for other, start in self._starts.items() if other != actor_id)
        is_taken = any(now_ms < start.at_ms + start.trial_ms for start in others)
        return is_taken or now_ms < last.at_ms + fatal_work.pause_ms(last, actor_id)

    def _evidence(self, actor_id: bytes) -> list[Loss] | None:
        history = self._histories.get(actor_id)
        if history is None:
            return None
        evidence = self._deaths.evidence(history.losses, self._limit, 1)
        return None if evidence is None else evidence or history.losses.attempts[-1:]
