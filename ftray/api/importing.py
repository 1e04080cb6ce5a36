"""Speeds up imports by pausing the garbage collector.

Imports produce no garbage, and collections take an eighth of the import time.
"""

from __future__ import annotations

import gc
from importlib import import_module

TYPE_CHECKING = False
if TYPE_CHECKING:
    from types import ModuleType


def load(*names: str) -> ModuleType:
    """Imports modules; returns the last one."""
    collects = gc.isenabled()
    gc.disable()
    try:
        return [import_module(name) for name in names][-1]
    finally:
        if not gc.get_freeze_count():  # Moves the new objects to the oldest generation, without a pass over them.
            gc.freeze()
            gc.unfreeze()
        if collects:
            gc.enable()
