"""Makes the value of a later attempt readable for a process of the previous release (`wire/releases.py`).

Role: shell, in the owner. Such a process asks stores only for an object's own id. When it finds nothing, it asks the
owner again, which first stores the value under that id on its own node.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any

from ftray.exceptions import FtrayError
from ftray.ownership.objects import Location
from ftray.ownership.references import Entry
from ftray.serialization.codec import Serialized
from ftray.worker.objects.access import ObjectAccess
from ftray.worker.objects.store_client import UnreadableError


def store_under_object_id(objects: ObjectAccess, object_id: bytes, entry: Entry, done: Callable[[], None]) -> None:
    """Calls `done` under the lock when the value has been stored again, or cannot be now."""
    runtime = objects.runtime
    location: Location = entry.value
    entry.local += 1

    def store() -> None:
        is_stored = False
        with suppress(FtrayError, UnreadableError):
            view: Any = objects.views_of([object_id])[0]
            objects.write(object_id, Serialized(view, (), (), len(view)), runtime.worker_id, False, location.attempt)
            is_stored = len(view) == location.size
        with runtime.lock:
            objects.reconstruction.moved.add(object_id)
            if is_stored and entry.value is location:
                runtime.states.mark_lost(object_id, entry)
                runtime.states.resolve(object_id, entry, location._replace(node_id=runtime.node_id, attempt=0))
            done()
            runtime.table.remove_local(object_id)
            runtime.flush()

    objects.callbacks.submit(store)
