"""Serializes a remote function or class, and keeps the objects that it captures.

Role: shell. Captured references are pickled out of band, so their owner pins them until it exits. A successor keeps
only what tasks and constructors hold. So these hold one *bundle*: a small put that contains all captured objects.

Rejected: a hold on each object (a function may capture thousands, and each call would pay for all).
"""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from ftray.ownership.tasks import FunctionInfo
from ftray.serialization.codec import serialize, serialize_function
from ftray.serialization.pickler import noting_pinned
from ftray.worker.core import Core
from ftray.worker.objects.refs import ObjectRef


def serialize_code(core: Core, code: Any, name: str) -> tuple[FunctionInfo, bytes]:
    """Not under the lock. Raises SerializationError."""
    with noting_pinned() as captured:
        data, function_id = serialize_function(code)
    info = FunctionInfo(function_id, name)
    if captured and core.runtime.escapes is not None:
        info.holds = _bundle(core, list(captured))
    return info, data


def _bundle(core: Core, captured: list[ObjectRef[Any]]) -> tuple[bytes, ...]:
    """Leaves out handles, whose actors end with this process, and borrowed objects, which their owners pin."""
    runtime = core.runtime
    with runtime.lock:
        owned = [x for x in captured if (entry := runtime.entries.get(x._id)) is not None and entry.owner is None]
        owned = [x for x in owned if not core.escapes.is_handle(x._id)]
    if not owned:
        return ()
    contents = replace(serialize(None), refs=owned)
    bundle: ObjectRef[Any] = ObjectRef(core.objects.put(contents), core.objects)
    with runtime.lock:
        runtime.table.pin_forever(bundle._id)
    return (bundle._id,)
