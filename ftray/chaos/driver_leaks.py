"""Finds the references, pins and tasks that a driver has leaked.

Role: shell. Runs in the driver, after its workload has finished.
"""

from __future__ import annotations

import gc

from ftray.owner.shell.core import get_core


def held() -> list[str]:
    """One line for each kind of leak."""
    core = get_core()
    gc.collect()
    with core.runtime.lock:
        core.runtime.process_releases()
        core.runtime.flush()
        # Objects pickled out of band are pinned permanently and are not leaks.
        entries = [
            row.object_id.hex()
            for row in core.runtime.table.snapshot()
            if not core.runtime.entries[row.object_id].pinned
        ]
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
