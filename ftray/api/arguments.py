"""Serializes the arguments of tasks, actor calls and constructors.

Role: shell. Top-level references become dependencies. An argument over the inline limit is first put into the store, so
it is written once, not once per attempt, worker or call. Each argument is pickled once.

Objects do not outlive their cluster, but a detached actor may. So its constructor's arguments stay inline, in its
record in the GCS, up to `RECORDED_BYTES_MAX` together.
"""

from __future__ import annotations

import logging
from typing import Any

from ftray.serialization.codec import EMPTY_ARGS, ArgsPayload, serialize_args
from ftray.worker.core import Core
from ftray.worker.objects.refs import ObjectRef, check_current

Packed = tuple[bytes, tuple[tuple[int | str, bytes], ...], tuple[bytes, ...], list[Any]]
NOTHING: Packed = (b"", (), (), [])
RECORDED_BYTES_MAX = 4 << 20

log = logging.getLogger("ftray.worker")


def _serialize_for_record(core: Core, args: tuple[Any, ...], kwargs: dict[str, Any], class_name: str) -> ArgsPayload:
    config = core.runtime.config
    limit = min(RECORDED_BYTES_MAX, config.value_bytes_max // 2, config.frame_bytes_max // 2)
    packed = serialize_args(args, kwargs, ObjectRef, max(limit, config.inline_bytes_max))
    if packed.payload.size > limit > config.inline_bytes_max:
        packed = serialize_args(args, kwargs, ObjectRef, config.inline_bytes_max)
    if packed.large:
        log.warning(
            "the constructor arguments of detached actor %s have more than %s bytes, so they are kept as objects, and "
            "it cannot restart after a stop of the whole cluster or from a backup. Let the constructor load its data",
            class_name, f"{limit:,}",
        )  # fmt: skip
    return packed


def pack(core: Core, args: tuple[Any, ...], kwargs: dict[str, Any], lasting_class: str = "") -> Packed:
    """Returns (packed arguments, dependencies as (position, object id), ids of all references that the call holds,
    references that the caller must keep alive until it has submitted the call). `lasting_class` names an actor whose
    constructor may run again on another cluster.

    Raises SerializationError naming the argument, ForeignRefError, ObjectStoreFullError, or ValueError if the inline
    arguments together exceed the message size limit.
    """
    if lasting_class:
        packed = _serialize_for_record(core, args, kwargs, lasting_class)
    else:
        packed = serialize_args(args, kwargs, ObjectRef, core.runtime.config.inline_bytes_max)
    if packed is EMPTY_ARGS:
        return NOTHING
    payload = packed.payload
    kept: list[Any] = []
    deps = []
    for position, serialized in packed.large:
        ref: ObjectRef[Any] = ObjectRef(core.arguments.put(serialized), core.objects)
        kept.append(ref)
        deps.append((position, ref._id))
    data = payload.to_bytes()
    if len(data) > core.runtime.config.frame_bytes_max:
        raise ValueError(
            f"the small arguments of this call have {len(data):,} bytes in all, more than a message may have "
            f"(frame_bytes_max is {core.runtime.config.frame_bytes_max:,}): pass them as one list, or by ftray.put"
        )
    if not kept and not packed.deps and not payload.refs:
        return data, (), (), kept
    ids = dict.fromkeys(ref._id for ref in kept)
    for position, ref in packed.deps:
        check_current(ref)
        deps.append((position, ref._id))
        ids[ref._id] = None
    for ref in payload.refs:
        ids[ref._id] = None
    if not core.runtime.is_driver:
        core.escapes.before_call(payload.refs, deps)
    return data, tuple(deps), tuple(ids), kept
