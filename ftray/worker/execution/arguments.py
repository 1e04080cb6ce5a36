"""Loads the arguments of tasks and actor calls.

Role: shell, in workers.

Rule: a task whose arguments may hold references is bracketed by `begin_task` and `end_task`
(`owner/references/table.py`). Its reply ends it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from itertools import islice
from typing import Any

from ftray.base import system
from ftray.base.ids import value_id_of
from ftray.base.serialization.arrays import aligned
from ftray.base.serialization.codec import ALIGNMENT_BYTES, deserialize, deserialize_args, loading_refs
from ftray.base.serialization.errors import load_task_error
from ftray.base.serialization.pointers import Slice, is_pointer, owner_in, place_in, slice_in
from ftray.base.wire.messages import ERROR, IN_STORE, INLINE, Dependency
from ftray.base.wire.reactor import ALIGNED_BYTES_MIN
from ftray.owner.shell.objects.access import ObjectAccess
from ftray.owner.shell.runtime.state import Runtime
from ftray.worker.execution.receiver import Item
from ftray.worker.execution.state import Push
from ftray.worker.execution.task_events import TaskEvents

AHEAD_MAX = 32
"""How many queued tasks, and how many arguments of each, are pinned along with those of the running one."""


def stored_inputs(message: Push, payload: Any) -> Iterator[tuple[bytes, bytes, str]]:
    """The stored objects that a call's arguments are read from, each with its owner and that one's endpoint."""
    offset = message.args_bytes
    for dep in message.deps:
        start = offset
        if dep.value.kind != IN_STORE:
            offset += dep.value.size
        if (dep.container or dep.value).kind == IN_STORE:
            yield dep.object_id, dep.owner, dep.endpoint
        elif dep.value.kind == INLINE and is_pointer(data := memoryview(payload)[start:offset]):
            yield slice_in(data).container_id, *owner_in(data)


class ArgumentLoader:
    """`pending` is the queue of what has arrived."""

    def __init__(self, runtime: Runtime, objects: ObjectAccess, pending: deque[Item], events: TaskEvents) -> None:
        self._runtime = runtime
        self._objects = objects
        self._pending = pending
        self._events = events

    def upcoming(self) -> list[bytes]:
        node_id = self._runtime.node_id
        queued = list(islice(self._pending, AHEAD_MAX))  # in one step: other threads change the queue
        deps = [dep for link, push, _ in queued if link is not None for dep in push.deps[:AHEAD_MAX]]
        here = [dep for dep in deps if dep.value.kind == IN_STORE and dep.value.node_id == node_id]
        return [value_id_of(dep.object_id, dep.value.attempt) for dep in here]

    def load_call(self, message: Push, payload: Any, wait: bool) -> tuple[list[Any], dict[str, Any], bool]:
        """The arguments of an actor call, and whether it holds references. For `wait`, see `load_with_refs`."""
        if self._runtime.features.watches_all:  # every mode begins a call here
            self._runtime.features.on_task_started(message)
        if message.deps or (message.args_bytes and payload.find(b"ftray") >= 0):
            try:
                args, kwargs = self.load_with_refs(message, payload, wait, is_call=True)
            except BaseException:
                self.release(message)
                raise
            return args, kwargs, True
        if message.args_bytes:
            args, kwargs = deserialize_args(payload)
            return args, kwargs, False
        return [], {}, False

    def release(self, message: Push) -> None:
        """Releases the arguments of a call that will not run."""
        with self._runtime.lock:
            self._runtime.table.end_task((message.task_id, message.attempt))
            self._runtime.flush()

    def load_with_refs(
        self, message: Push, payload: Any, wait: bool, is_call: bool = False
    ) -> tuple[list[Any], dict[str, Any]]:
        """Begins the task, and loads its arguments with top-level references replaced by their values. Unless `wait`,
        raises ArgumentsPendingError if one is being reconstructed. For a slice whose container the submitter has not
        named, only if it `is_call`: a deferred call keeps the container's location, but a returned task does not."""
        runtime = self._runtime
        objects = self._objects
        token = (message.task_id, message.attempt)
        with runtime.lock:
            runtime.table.begin_task(token)
        offset = message.args_bytes
        data = payload[:offset]
        if data.find(b"ftray") >= 0:
            with loading_refs(objects.task_ref_loader(token)):
                args, kwargs = deserialize_args(data)
        else:  # no reference can be inside: each names its loader
            args, kwargs = deserialize_args(data)
        stored: list[tuple[int | str, bytes]] = []
        slices: list[tuple[int | str, Slice]] = []
        containers: dict[bytes, Dependency] = {}
        pointers: list[tuple[int | str, tuple[bytes, Any]]] = []
        # An actor gets copies, because one view in its state would keep the whole frame.
        whole = aligned(payload) if len(payload) - offset >= ALIGNED_BYTES_MIN and not is_call else None
        for dep in message.deps:
            value: Any = dep.value
            if whole is not None and value.kind == INLINE and not (dep.owner or offset % ALIGNMENT_BYTES):
                value = deserialize(whole[offset : offset + value.size])
                offset += dep.value.size
            elif value.kind == INLINE:
                data = payload[offset : offset + value.size]
                offset += value.size
                if dep.container is not None:
                    containers[dep.object_id] = dep
                    slices.append((dep.position, Slice(dep.object_id, *place_in(data))))
                    continue
                if data.find(b"ftray") >= 0:  # it may contain references, which this one covers
                    with runtime.lock:
                        runtime.table.note_task_ref(token, dep.object_id, dep.owner, dep.endpoint)
                    if is_pointer(data):
                        pointers.append((dep.position, (dep.object_id, data)))
                        continue
                    value = objects.load(dep.object_id, data)
                else:
                    value = deserialize(data)
            elif value.kind == ERROR:
                raise load_task_error(payload[offset : offset + value.size])
            else:
                with runtime.lock:
                    runtime.table.note_task_ref(token, dep.object_id, dep.owner, dep.endpoint)
                    objects.take_value(dep.object_id, value, b"")
                    objects.claim_pin(dep.object_id, value)
                stored.append((dep.position, dep.object_id))
                continue
            if isinstance(dep.position, int):
                args[dep.position] = value
            else:
                kwargs[dep.position] = value
        if stored or slices or pointers:
            started_s = self._events.fetching_since_s = system.perf_counter()
            try:
                if stored:
                    ids = [x for _, x in stored]
                    _fill(args, kwargs, stored, objects.load_stored(ids, call=message, patient=wait))
                if slices:
                    _fill(args, kwargs, slices, objects.load_slices([x for _, x in slices], containers, token, wait))
                if pointers:
                    values = objects.load_pointers([x for _, x in pointers], None, patient=wait or not is_call)
                    _fill(args, kwargs, pointers, values)
            finally:
                self._events.record_fetch(message.task_id, started_s)
        if runtime.features.watches_all:
            runtime.features.on_arguments_loaded(message)
        return args, kwargs


def _fill(args: list[Any], kwargs: dict[str, Any], places: list[tuple[int | str, Any]], values: list[Any]) -> None:
    for (position, _), value in zip(places, values, strict=True):
        if isinstance(position, int):
            args[position] = value
        else:
            kwargs[position] = value
