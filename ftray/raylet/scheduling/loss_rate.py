"""Estimates how long a node that is not stable lives before it is lost without notice.

Role: pure. The estimate is the nodes' observed time divided by the losses, both of which fade. Spot nodes count as one
loss more: a cluster that has run for a minute has no evidence that they live longer.
"""

from __future__ import annotations

import math

FADE_S = 3_600.0
FIRST_S = 30.0
"""Added to the observed time."""
SPOT_S = 23 * 60.0
"""The median life of a large spot machine in SkyPilot's public traces of AWS. Spot nodes are never trusted for longer,
and a loss before this node's time counts with it."""
LOSSES_MIN = 0.05
"""Below this, after three hours, a loss is forgotten."""


class LossRate:
    def __init__(self) -> None:
        self._nodes: dict[bytes, bool] = {}
        """Whether each is spot."""
        self._spots = 0
        self._losses = self._observed_s = self._at_ms = 0.0

    def on_node(self, node_id: bytes, is_spot: bool, now_ms: float) -> None:
        if node_id not in self._nodes:
            self._advance(now_ms)
            self._nodes[node_id] = is_spot
            self._spots += is_spot

    def on_gone(self, node_id: bytes, is_loss: bool, now_ms: float) -> None:
        self._advance(now_ms)
        self._losses += is_loss
        if node_id in self._nodes:
            self._spots -= self._nodes.pop(node_id)
        elif is_loss:
            self._observed_s += SPOT_S

    @property
    def has_losses(self) -> bool:
        return self._losses >= LOSSES_MIN

    def lifetime_s(self, now_ms: float) -> float:
        """Rounded down to a power of two, so that it rarely changes. 0 if no loss is expected."""
        if not self._spots and not self.has_losses:
            return 0.0
        self._advance(now_ms)
        estimate = (self._observed_s + FIRST_S) / (self._losses + bool(self._spots))
        return float(2.0 ** math.floor(math.log2(min(estimate, SPOT_S if self._spots else math.inf))))

    def _advance(self, now_ms: float) -> None:
        kept = math.exp((self._at_ms - now_ms) / 1000.0 / FADE_S)
        self._at_ms = now_ms
        self._losses *= kept
        self._observed_s = self._observed_s * kept + len(self._nodes) * FADE_S * (1.0 - kept)
