"""Serves the checkpoint directory to the driver and its workers, from one thread of the driver.

Role: shell. The commits that arrive during one sync share the next (group commit). Every request is answered, and may
be repeated. The `_on_` methods are the operations; one that fails is answered with None.

Rejected: an index in each worker (each would read all logs, and need the folder); an actor (a process more, and it
would not see a driver's `memory://`).
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from functools import partial
from queue import Empty
from typing import Any

from ftray import system
from ftray.checkpoints import formats
from ftray.checkpoints.formats import Record
from ftray.checkpoints.handoff import Handoff
from ftray.checkpoints.keys import Scope
from ftray.checkpoints.store import CheckpointStore
from ftray.wire.threads import start_thread

log = logging.getLogger("ftray.checkpoints")

Reply = Callable[[bytes | None], None]
"""Called once, under the runtime's lock."""
Request = tuple[str, Sequence[Any], Reply]
BATCH_MAX = 2_000
UPLOAD_IDLE_S = 600.0
"""An upload that gets no chunk for this long has lost its worker."""
CLOSE_TIMEOUT_S = 30.0


class CheckpointService:
    def __init__(self, handoff: Handoff, store: CheckpointStore) -> None:
        self._handoff = handoff
        self.store = store
        self._queue: system.SimpleQueue[Request | None] = system.SimpleQueue()
        self._uploads: dict[bytes, tuple[float, dict[int, bytes]]] = {}
        self._actors = Scope(b"actors")
        self._actor_names: dict[bytes, bytes] = {}
        self._thread = start_thread("ftray-checkpoints", self._run)

    def request(self, operation: str, arguments: Sequence[Any], reply: Reply) -> None:
        self._queue.put((operation, arguments, reply))

    def close(self) -> None:
        """Writes what is queued. Not under the lock."""
        self._queue.put(None)
        self._thread.join(CLOSE_TIMEOUT_S)
        if not self._thread.is_alive():
            self.store.close()

    def _run(self) -> None:
        while True:
            batch = [self._queue.get()]
            try:
                while len(batch) < BATCH_MAX:
                    batch.append(self._queue.get_nowait())
            except Empty:
                pass
            self._serve([request for request in batch if request is not None])
            if None in batch:
                return
            del batch

    def _serve(self, batch: list[Request]) -> None:
        commits: dict[str, list[Request]] = {}
        replies: list[tuple[Reply, bytes | None]] = []
        for request in batch:
            operation, arguments, reply = request
            if operation == "commit":
                commits.setdefault(arguments[0], []).append(request)
            else:
                replies.append((reply, self._guarded(operation, *arguments)))
        self._send(replies)
        for function, requests in commits.items():
            result = self._guarded("commit", function, [arguments[1:] for _, arguments, _ in requests])
            self._send([(reply, result) for _, _, reply in requests])

    def _guarded(self, operation: str, *arguments: Any) -> bytes | None:
        try:
            result: bytes | None = getattr(self, f"_on_{operation}")(*arguments)
        except Exception:
            log.exception("the checkpoint request %r failed", operation)
            return None
        return result

    def _send(self, replies: list[tuple[Reply, bytes | None]]) -> None:
        if replies:
            self._handoff.post(partial(self._deliver, replies))

    def _deliver(self, replies: list[tuple[Reply, bytes | None]]) -> None:
        for reply, result in replies:
            reply(result)

    # --- operations ---------------------------------------------------------------------------------------------------

    def _on_lookup(self, function: str, key: bytes) -> bytes | None:
        record = self.store.lookup(function, key)
        return None if record is None else formats.encode_record(record)

    def _on_commit(self, function: str, records: list[tuple[bytes, Record | bytes]]) -> bytes:
        decoded = [(key, each if isinstance(each, Record) else formats.decode_record(each)) for key, each in records]
        self.store.append(function, decoded)
        return b""

    def _on_warn(self, function: str, topic: str, text: str) -> bytes:
        self.store.warn(function, topic, text)
        return b""

    def _on_name_actor(self, incarnation: bytes, description: bytes) -> bytes:
        if incarnation not in self._actor_names:
            self._actor_names[incarnation] = self._actors.name_call(description)
        return self._actor_names[incarnation]

    def _on_own_log(self, function: str) -> bytes | None:
        try:
            return self.store.own_log(function).encode()
        except OSError as error:
            self.store.not_written(function, error)
            return None

    def _on_read(self, group: str, digest: bytes, offset: int, count: int) -> bytes | None:
        try:
            return self.store.storage.read(_value_name(group, digest), offset, count)
        except OSError:
            return None

    def _on_upload(self, upload: bytes, offset: int, data: bytes) -> bytes:
        now_s = system.monotonic()
        self._uploads = {x: each for x, each in self._uploads.items() if now_s - each[0] < UPLOAD_IDLE_S}
        chunks = self._uploads.get(upload, (0.0, {}))[1]
        chunks[offset] = data
        self._uploads[upload] = now_s, chunks
        return b""

    def _on_store_upload(self, upload: bytes, function: str, digest: bytes, size: int) -> bytes | None:
        chunks = [data for _, data in sorted(self._uploads.pop(upload, (0.0, {}))[1].items())]
        if sum(map(len, chunks)) != size:
            return None
        try:
            self.store.storage.write(_value_name(formats.group_of(function), digest), chunks)
        except OSError as error:
            self.store.not_written(function, error)
            return None
        return b""


def _value_name(group: str, digest: bytes) -> str:
    name = formats.value_name(group, digest)
    if formats.parse_name(name) is None:
        raise FileNotFoundError(name)
    return name
