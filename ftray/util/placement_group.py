"""Placement groups under Ray's module path.

`ftray.util.placement_group` is a function until this module is imported and replaces it, so the module is callable.
"""

from __future__ import annotations

import sys
from importlib import import_module
from types import ModuleType
from typing import Any

from ftray.api.placement_groups import PlacementGroup as PlacementGroup
from ftray.api.placement_groups import get_current_placement_group as get_current_placement_group
from ftray.api.placement_groups import get_placement_group as get_placement_group
from ftray.api.placement_groups import placement_group as placement_group
from ftray.api.placement_groups import placement_group_table as placement_group_table
from ftray.api.placement_groups import remove_placement_group as remove_placement_group


class _Callable(ModuleType):
    def __call__(self, *args: Any, **kwargs: Any) -> PlacementGroup:
        return placement_group(*args, **kwargs)

    def __reduce__(self) -> tuple[Any, ...]:
        return import_module, (self.__name__,)  # cloudpickle handles only the exact type of modules


sys.modules[__name__].__class__ = _Callable
