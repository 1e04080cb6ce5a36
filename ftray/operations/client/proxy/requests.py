"""Handles the messages of a client.

Role: shell, in one thread and without the runtime's lock. A message that makes no sense, such as one that names an
unknown object, raises, and that ends this client's session only.
"""

from __future__ import annotations

import itertools
import pickle
from collections.abc import Callable
from functools import partial
from typing import Any, cast

from ftray.base.serialization.codec import Serialized, deserialize, serialize
from ftray.base.serialization.errors import error_payload
from ftray.exceptions import ObjectStoreFullError, OutOfDiskError, PendingCallsLimitExceeded
from ftray.features.core import Core
from ftray.operations.client.proxy.connection import ClientConnection
from ftray.operations.client.proxy.results import Results
from ftray.operations.client.proxy.submissions import Submissions
from ftray.operations.client.transport import messages as m
from ftray.owner.shell.objects.refs import ObjectRef
from ftray.owner.tasks.unread_errors import Failure

LEFT = "ftray.shutdown() was called"
LAST_NUMBER = (1 << 32) - 1


class Requests:
    def __init__(self, core: Core, connection: ClientConnection) -> None:
        self._core = core
        self._runtime = core.runtime
        self._connection = connection
        self._results = Results(core.objects, core.streams, connection)
        self._submissions = Submissions(core, self._results)
        self._unloaded: dict[int, Serialized] = {}
        """The replies whose references the client has yet to hold."""
        # The ids of both processes have the driver's prefix, and the client counts upwards.
        core.runtime.root_context.counter = itertools.count(LAST_NUMBER, -1).__next__
        self._handlers: dict[type, Callable[[Any, m.Payload], None]] = {
            m.Template: self._submissions.on_template,
            m.Export: self._submissions.on_export,
            m.DropCode: self._submissions.on_drop_code,
            m.Submit: self._on_submit,
            m.Put: self._on_put,
            m.Hold: self._on_hold,
            m.Call: self._on_call,
            m.Loaded: self._on_loaded,
            m.Leave: lambda message, payload: connection.end(LEFT),
            **dict.fromkeys((m.Release, m.Await, m.Fetch, m.ItemsRead), self._on_use),
        }

    def handle(self, frames: list[m.Frame]) -> None:
        for message, payload in frames:
            self._handlers[type(message)](message, payload)
        with self._runtime.lock:
            self._runtime.process_releases()
            self._runtime.flush()

    def _on_use(self, message: m.Release | m.Await | m.Fetch | m.ItemsRead, payload: m.Payload) -> None:
        with self._runtime.lock:
            if isinstance(message, m.Release):
                self._results.release(message.object_ids)
            elif isinstance(message, m.Await):
                self._results.on_awaited(message.object_ids, message.reads)
            elif isinstance(message, m.Fetch):
                self._results.fetch(message.object_id)
            else:
                self._results.on_items_read(message.task_id, message.count)

    def _on_submit(self, message: m.Submit, payload: m.Payload) -> None:
        try:
            self._submissions.submit(message, payload)
        except PendingCallsLimitExceeded as error:
            self._fail(message.request, error)
        else:
            if message.request:
                self._reply(message.request, None)

    def _on_put(self, message: m.Put, payload: m.Payload) -> None:
        runtime = self._runtime
        objects = self._core.objects
        object_id = message.object_id
        data = bytes(payload) if len(payload) <= runtime.config.inline_bytes_max else cast(bytes, payload)
        inner = [ObjectRef.from_binary(inner_id) for inner_id in message.inner_ids]
        try:
            objects.put_as(object_id, Serialized(data, (), inner, len(data)))
        except (ObjectStoreFullError, OutOfDiskError) as error:
            if message.request:
                self._fail(message.request, error)
                return
            with runtime.lock:
                entry = runtime.table.add_owned(object_id)
                runtime.states.fail(object_id, entry, error_payload(error))
                objects.error_reports.add(Failure("ftray.put", entry.value), [entry])
        with runtime.lock:
            self._results.adopt(object_id, reports=False)
        if message.request:
            self._reply(message.request, None)

    def _on_hold(self, message: m.Hold, payload: m.Payload) -> None:
        ref = self._core.objects.ref_loader(message.outer_id)(message.object_id, message.owner, message.endpoint)
        with self._runtime.lock:
            self._results.hold(ref)

    def _on_call(self, message: m.Call, payload: m.Payload) -> None:
        try:
            function, arguments = deserialize(payload)
        except TypeError as error:  # A caller has passed an instance of a class that only the client has.
            if message.mode is not m.Mode.IN_THREAD:
                raise
            self._fail(message.request, error)
            return
        if message.mode is m.Mode.IN_THREAD:
            self._core.callbacks.submit_from_outside(partial(self._run, message.request, function, arguments))
        elif message.mode is m.Mode.CALLBACK:
            with self._runtime.lock:
                function(*arguments, partial(self._reply, message.request))
        elif isinstance(result := function(*arguments), ObjectRef):
            with self._runtime.lock:
                self._results.hold(result)

    def _run(self, request: int, function: Callable[..., object], arguments: tuple[Any, ...]) -> None:
        self._connection.wait_for_room()
        try:
            result = serialize(function(*arguments))
        except Exception as error:
            self._fail(request, error)
            return
        if result.refs:
            self._unloaded[request] = result
        self._connection.send(m.Reply(request, has_references=bool(result.refs)), result.to_bytes())

    def _on_loaded(self, message: m.Loaded, payload: m.Payload) -> None:
        del self._unloaded[message.request]

    def _reply(self, request: int, result: object) -> None:
        if not self._runtime.closed:  # Otherwise the client gets the reason with the session's end.
            self._connection.send(m.Reply(request), pickle.dumps(result))

    def _fail(self, request: int, error: Exception) -> None:
        if not self._runtime.closed:
            self._connection.send(m.Reply(request, is_error=True), error_payload(error))
