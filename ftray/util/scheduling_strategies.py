"""Scheduling strategies for tasks and actors, under Ray's module path."""

from __future__ import annotations

from ftray.api.strategies import DoesNotExist as DoesNotExist
from ftray.api.strategies import Exists as Exists
from ftray.api.strategies import In as In
from ftray.api.strategies import NodeAffinitySchedulingStrategy as NodeAffinitySchedulingStrategy
from ftray.api.strategies import NodeLabelSchedulingStrategy as NodeLabelSchedulingStrategy
from ftray.api.strategies import NotIn as NotIn
from ftray.api.strategies import PlacementGroupSchedulingStrategy as PlacementGroupSchedulingStrategy
