"""Names the objects that a call's arguments refer to, so that the calls of two attempts can be compared.

Role: shell, not under the lock.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from xxhash import xxh3_64_digest

from ftray.base.ids import PUT_INDEX, TASK_ID_BYTES, task_id_of
from ftray.base.wire.ancestry import encode
from ftray.base.wire.frames import PREFIX
from ftray.exceptions import FtrayError
from ftray.owner.references.objects import INLINE, location_of
from ftray.owner.shell.objects.store_client import UnreadableError

if TYPE_CHECKING:
    from ftray.owner.shell.owner import Owner

NAMING_DEPTH_MAX = 4


def name_of(owner: Owner, object_id: bytes, depth: int = 0) -> bytes:
    """What a reference inside an argument counts as. An object that this process has made has another id in each
    attempt, so it counts by its value, or by its task if that value is not here."""
    runtime = owner.runtime
    entry = runtime.entries.get(object_id)
    if entry is None or entry.owner is not None or object_id in owner.actors.handles:
        return object_id
    if entry.state is INLINE:
        return xxh3_64_digest(entry.value)
    if object_id.endswith(PUT_INDEX) and location_of(entry) is not None:
        try:
            return xxh3_64_digest(owner.objects.views_of([object_id])[0])
        except FtrayError, UnreadableError:
            return object_id
    found = runtime.state.reconstruction.lineage.of(object_id)
    task = runtime.state.tasks.by_id.get(task_id_of(object_id)) or (found and found.task)
    if not task or task.actor is not None or depth == NAMING_DEPTH_MAX:
        return object_id
    payload = task.frame[PREFIX.size + PREFIX.unpack_from(task.frame)[0] :] if task.frame else task.args
    inputs = [name_of(owner, x, depth + 1) for _, x in task.deps]
    return xxh3_64_digest(encode((task.function.own_name, payload, inputs, object_id[TASK_ID_BYTES:])))
