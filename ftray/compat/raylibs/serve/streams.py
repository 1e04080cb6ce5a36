"""Private methods of references and generators, with which Serve gets a response's reference before its value exists.

Role: shell around `owner/shell/submission/streams.py`.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from ftray.api.generators import ObjectRefGenerator
from ftray.owner.shell.objects.refs import ObjectRef
from ftray.owner.shell.runtime.coroutines import waker


def get_next_ref_n(generator: ObjectRefGenerator[Any], num_refs: int) -> list[ObjectRef[Any]]:
    """The next item's reference, without reading it or waiting for it. Raises ValueError at the end."""
    _check_count(num_refs)
    core = generator._core
    record = generator._record
    with core.runtime.lock:
        if generator.is_finished():
            raise ValueError(f"{generator!r} has no further item")
        object_id = record.item_id(record.state.read)
        core.runtime.entries[object_id].local += 1
        return [ObjectRef(object_id, core.objects)]


def consume_next_ref_n(generator: ObjectRefGenerator[Any], num_refs: int) -> None:
    """Reads the next item, if it has arrived."""
    _check_count(num_refs)
    if generator.next_ready():
        next(generator)


def _check_count(num_refs: int) -> None:
    if num_refs != 1:
        raise NotImplementedError(f"ftray can peek at only one item of a generator, not {num_refs}")


async def ready(ref: ObjectRef[Any]) -> ObjectRef[Any]:
    """Returns the reference once its object exists, without fetching it."""
    wake, wait = waker()
    listeners = ref._objects.when_ready(ref.binary(), wake)
    try:
        await wait()
    finally:
        if listeners is not None:
            listeners.discard(wake)
    return ref


def on_ready(ref: ObjectRef[Any], callback: Callable[[BaseException | None], object]) -> Callable[[], None]:
    """Calls `callback(None)` in a thread once the object exists, without fetching it. Returns what cancels that."""
    objects = ref._objects
    objects.callbacks.prepare()
    hand_off = partial(objects.callbacks.submit, partial(callback, None))
    listeners = objects.when_ready(ref.binary(), hand_off)
    return partial(listeners.discard, hand_off) if listeners is not None else lambda: None
