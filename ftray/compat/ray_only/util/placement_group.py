"""Additions to `ray.util.placement_group`."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from ftray.base.ids import BUNDLE
from ftray.gcs.state.tables import Strategy

__all__ = ["VALID_PLACEMENT_GROUP_STRATEGIES", "_valid_resource_shape"]

VALID_PLACEMENT_GROUP_STRATEGIES = {strategy.name for strategy in Strategy}


def _valid_resource_shape(needs: Mapping[str, float], bundles: Iterable[Mapping[str, float]]) -> bool:
    return any(all(name == BUNDLE or amount <= each.get(name, 0) for name, amount in needs.items()) for each in bundles)
