"""Finds leaks in the driver of a shipped workload."""

from __future__ import annotations

import gc

from ftray.features.current_core import get_core


def in_driver() -> list[str]:
    """Returns one line for each kind of leak in this driver, whose workload has finished: references, pins, tasks."""
    core = get_core()
    gc.collect()
    with core.runtime.lock:
        core.runtime.process_releases()
        core.runtime.flush()
        # Objects pickled out of band are pinned permanently and are not leaks.
        entries = [object_id.hex() for object_id, entry in core.runtime.entries.items() if not entry.pinned]
        pins = len(core.objects.pins)
        unfinished = core.submitter.table.waiting
    found = []
    if entries:
        found.append(f"{len(entries)} references, including {entries[0]}")
    if pins:
        found.append(f"{pins} pinned objects")
    if unfinished:
        found.append(f"{unfinished} unfinished tasks")
    return found
