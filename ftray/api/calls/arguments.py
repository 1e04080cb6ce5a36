"""Serializes the arguments of tasks, actor calls and constructors, including those that their code has captured.

Role: shell. Top-level references become dependencies. An argument over the inline limit is first put into the store, so
it is written once, not once per attempt, worker or call. Each argument is pickled once.

Objects do not outlive their cluster, but a detached actor may. So its constructor's arguments stay inline, in its
record in the GCS, up to `RECORDED_BYTES_MAX` together.

References that a function or class has captured are pickled out of band, so their owner pins them until it exits. A
successor keeps only what tasks and constructors hold. So these hold one *bundle*: a small put that contains them all.

Rejected: a hold on each captured object (there may be thousands, and each call would pay for all).
"""

from __future__ import annotations

import logging
from io import BytesIO
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from ftray.api.calls.redefinitions import Watch
from ftray.base import system
from ftray.base.serialization.codec import EMPTY_ARGS, ArgsPayload, serialize, serialize_args, serialize_function
from ftray.base.serialization.pickler import ValuePickler, noting_pinned
from ftray.base.wire.user_signals import deferred
from ftray.owner.shell.objects.refs import ObjectRef, check_current
from ftray.owner.shell.objects.waste_hints import STEP_MIN_S, Argument
from ftray.owner.shell.runtime.interrupts import deliver_after_pickling
from ftray.owner.tasks.records import FunctionInfo

if TYPE_CHECKING:
    from ftray.features.core import Core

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
            class_name,
            f"{limit:,}",
        )
    return packed


def pack(core: Core, args: tuple[Any, ...], kwargs: dict[str, Any], name: str, lasting_class: str = "") -> Packed:
    """Returns (packed arguments, dependencies as (position, object id), ids of all references that the call holds,
    references that the caller must keep alive until it has submitted the call). `lasting_class` names an actor whose
    constructor may run again on another cluster. `name` is that of the called function.

    Raises SerializationError naming the argument, ForeignRefError, ObjectStoreFullError, or ValueError if the inline
    arguments together exceed the message size limit.
    """
    started_s = system.perf_counter() if core.objects.waste.times_calls else None
    if lasting_class:
        packed = _serialize_for_record(core, args, kwargs, lasting_class)
    else:
        packed = serialize_args(args, kwargs, ObjectRef, core.runtime.config.inline_bytes_max)
    if packed is EMPTY_ARGS:
        return NOTHING
    if deferred:
        deliver_after_pickling()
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
            f"the small arguments of this call have {len(data):,} bytes in total, which exceeds the message limit "
            f"(frame_bytes_max is {core.runtime.config.frame_bytes_max:,}): pass them as one list, or by ftray.put"
        )
    if not kept and not packed.deps and not payload.refs:
        return data, (), (), kept
    if kept:
        core.objects.waste.times_calls = True
        if started_s is not None and (duration_s := system.perf_counter() - started_s) >= STEP_MIN_S:
            large_bytes = sum(serialized.size for _, serialized in packed.large)
            for (position, serialized), ref in zip(packed.large, kept):
                value = args[position] if isinstance(position, int) else kwargs[position]
                argument = Argument(name, position, id(value))
                core.objects.waste.on_sent(argument, serialized, ref._id, duration_s * serialized.size / large_bytes)
    ids = dict.fromkeys(ref._id for ref in kept)
    for position, ref in packed.deps:
        check_current(ref)
        deps.append((position, ref._id))
        ids[ref._id] = None
    for ref in payload.refs:
        ids[ref._id] = None
    if not core.runtime.is_driver:
        core.shared_references.before_call(payload.refs, deps)
    return data, tuple(deps), tuple(ids), kept


def serialize_code(core: Core, code: Any, name: str, using: Any = None) -> tuple[FunctionInfo, bytes]:
    """Serializes a function or class, and bundles what it captures. Not under the lock. Raises SerializationError."""
    with noting_pinned() as captured:
        data, function_id = serialize_function(code, using)
    info = FunctionInfo(function_id, name)
    if captured:
        info.captured_ids = core.on_cluster(_bundle, core, list(captured))
    return info, data


def serialize_watched(core: Core, code: Any, name: str, watch: Watch | None) -> tuple[FunctionInfo, bytes]:
    """Like `serialize_code`, and makes the watch follow all code in the pickle."""
    pickler = ValuePickler(file := BytesIO())
    serialized = serialize_code(core, code, name, (file, pickler))
    if watch is not None:
        watch.add_pickled(pickler.memo.copy())
    return serialized


def _bundle(core: Core, captured: list[ObjectRef[Any]]) -> tuple[bytes, ...]:
    """Leaves out handles, whose actors end with this process, and borrowed objects, which their owners pin."""
    runtime = core.runtime
    with runtime.lock:
        owned = [x for x in captured if (entry := runtime.entries.get(x._id)) is not None and entry.owner is None]
        owned = [x for x in owned if not core.shared_references.is_handle(x._id)]
    if not owned:
        return ()
    contents = replace(serialize(None), refs=owned)
    bundle: ObjectRef[Any] = ObjectRef(core.objects.put(contents), core.objects)
    with runtime.lock:
        runtime.table.pin_forever(bundle._id, for_code=True)
    return (bundle._id,)
