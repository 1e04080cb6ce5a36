"""Stores a large argument once, although a program passes it by value to many calls.

Role: shell. A new argument is compared with a stored one that looks alike and that an unfinished call still holds. The
comparison covers every byte, so a value that was changed between two calls is stored again.

Rejected: recognising a value by its identity (it may have changed); a hash (slower than the copy that it would save).
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Final

from ftray.base.dicts import put_bounded
from ftray.base.serialization.codec import Serialized
from ftray.owner.references.objects import IN_STORE
from ftray.owner.shell.objects.access import ObjectAccess

RECENT_MAX: Final = 256
SAMPLE_BYTES: Final = 32


def _looks(value: Serialized) -> tuple[int, bytes]:
    """Tells most different values apart, at a constant cost."""
    data = value.buffers[-1] if value.buffers else value.inband
    middle = len(data) // 2
    return value.size, b"".join((data[:SAMPLE_BYTES], data[middle : middle + SAMPLE_BYTES], data[-SAMPLE_BYTES:]))


class RepeatedArguments:
    """The large arguments that this process has stored most recently."""

    def __init__(self, objects: ObjectAccess) -> None:
        self._objects = objects
        self._runtime = objects.runtime
        self._recent: OrderedDict[tuple[int, bytes], bytes] = OrderedDict()

    def put(self, value: Serialized) -> bytes:
        """Like `ObjectAccess.put`, but the object may be that of an earlier call."""
        if value.refs or not self._runtime.config.share_arguments:
            return self._objects.put(value)
        looks = _looks(value)
        earlier = self._recent.get(looks)
        if earlier is not None and self._take_if_equal(earlier, value):
            return earlier
        object_id = self._objects.put(value)
        with self._runtime.lock:
            put_bounded(self._recent, looks, object_id, RECENT_MAX)
        return object_id

    def _take_if_equal(self, object_id: bytes, value: Serialized) -> bool:
        """Counts a local reference if the object still exists and has this value."""
        runtime = self._runtime
        if runtime.inside():
            runtime.check_entry()
        view = self._objects.view_if_pinned(object_id)
        if view is None:
            return False
        from ftray.base.serialization.memory import holds_chunks  # few programs need `ctypes`

        if not holds_chunks(view, value.chunks()):
            return False
        with runtime.lock:
            entry = runtime.entries.get(object_id)
            if entry is None or entry.state is not IN_STORE:
                return False
            entry.local += 1
        return True
