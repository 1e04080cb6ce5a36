"""Speeds up imports by pausing the garbage collector.

Imports produce no garbage, and collections take an eighth of the import time.
"""

from __future__ import annotations

import gc
import sys
from importlib import import_module

TYPE_CHECKING = False
if TYPE_CHECKING:
    from types import ModuleType


def load(*names: str) -> ModuleType:
    """Imports modules; returns the last one."""
    collects = gc.isenabled()
    known_count = len(sys.modules)
    gc.disable()
    try:
        return [import_module(name) for name in names][-1]
    finally:
        # Freezing resets the collector's counts, so doing it at each `init` would keep the program's garbage for ever.
        has_imported = len(sys.modules) > known_count
        # Counting visits each frozen object, and a worker has those of all its preloaded libraries.
        if has_imported and "ftray.worker.main" not in sys.modules and not gc.get_freeze_count():
            gc.freeze()  # Moves the new objects to the oldest generation, without a pass over them.
            gc.unfreeze()
        if collects:
            gc.enable()
