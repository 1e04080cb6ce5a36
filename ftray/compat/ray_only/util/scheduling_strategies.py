"""Additions to `ray.util.scheduling_strategies`, for type annotations."""

from __future__ import annotations

from typing import Any

__all__ = ["LabelMatchExpressionsT", "SchedulingStrategyT"]

LabelMatchExpressionsT = Any
SchedulingStrategyT = Any
