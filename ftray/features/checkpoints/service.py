"""Serves the checkpoint directory to the driver and its workers, from threads of the driver.

Role: shell. Every request is answered within a bounded time, and may be repeated. `commits.py` serves commits. The
`_on_` methods are the other operations, which share one thread; one that fails is answered with None.

Rejected: an index in each worker (each would read all logs, and need the folder); an actor (a process more, and it
would not see a driver's `memory://`).
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from queue import Empty
from typing import Any

import msgspec

from ftray.base import system
from ftray.base.wire.reactor import Reactor
from ftray.base.wire.threads import start_thread
from ftray.features.checkpoints import formats
from ftray.features.checkpoints.commits import Commits
from ftray.features.checkpoints.formats import Record
from ftray.features.checkpoints.handoff import Handoff
from ftray.features.checkpoints.keys import Scope
from ftray.features.checkpoints.store import CheckpointStore

log = logging.getLogger("ftray.checkpoints")

Reply = Callable[[bytes | None], None]
"""Called once, under the runtime's lock."""
Request = tuple[Callable[[], bytes | None], Reply]
BATCH_MAX = 2_000
UPLOAD_IDLE_S = 600.0
"""An upload that gets no chunk for this long has lost its worker."""
CLOSE_TIMEOUT_S = 1.0


class CheckpointService:
    def __init__(self, reactor: Reactor, handoff: Handoff, store: CheckpointStore) -> None:
        self._handoff = handoff
        self.store = store
        self._commits = Commits(reactor, handoff, store)
        self._queue: system.SimpleQueue[Request | None] = system.SimpleQueue()
        self._uploads: dict[bytes, tuple[float, dict[int, bytes]]] = {}
        self._actors = Scope(b"actors")
        self._actor_names: dict[bytes, bytes] = {}
        self._thread = start_thread("ftray-checkpoints", self._run)

    def request(self, operation: str, arguments: Sequence[Any], reply: Reply) -> None:
        """Handles a request. Call it under the lock."""
        if operation != "commit":
            self.submit(lambda: getattr(self, f"_on_{operation}")(*arguments), reply)
            return
        function, key, record = arguments
        try:
            record = record if isinstance(record, Record) else formats.decode_record(record)
        except formats.FormatError:
            reply(None)
        else:
            self._commits.commit(function, key, record, reply)

    def submit(self, work: Callable[[], bytes | None], reply: Reply) -> None:
        """Replies with the result of a function that may block."""
        self._queue.put((work, reply))

    def close(self) -> None:
        """Writes what waits, within a bounded time. Not under the lock."""
        self._queue.put(None)
        self._commits.close()
        self._thread.join(CLOSE_TIMEOUT_S)
        self.store.close()

    def _run(self) -> None:
        while True:
            batch = [self._queue.get()]
            with suppress(Empty):
                while len(batch) < BATCH_MAX:
                    batch.append(self._queue.get_nowait())
            replies = [(each[1], self._guarded(each[0])) for each in batch if each is not None]
            self._handoff.post(partial(self._deliver, replies))
            if None in batch:
                return
            del batch, replies

    def _guarded(self, work: Callable[[], bytes | None]) -> bytes | None:
        try:
            return work()
        except Exception:
            log.exception("a request about checkpoints failed")
            return None

    def _deliver(self, replies: list[tuple[Reply, bytes | None]]) -> None:
        for reply, result in replies:
            reply(result)

    # --- operations ---------------------------------------------------------------------------------------------------

    def _on_lookup(self, function: str, key: bytes) -> bytes | None:
        record = self.store.lookup(function, key)
        return None if record is None else formats.encode_record(record)

    def _on_warn(self, function: str, topic: str, text: str) -> bytes:
        self.store.warn(function, topic, text)
        return b""

    def _on_name_actor(self, actor: bytes, description: bytes) -> bytes:
        if actor not in self._actor_names:
            self._actor_names[actor] = self._actors.name_call(description)
        return self._actor_names[actor]

    def _on_number_call(self, actor_name: bytes, *parts: bytes) -> bytes:
        """A request that arrives twice skips a number, which at worst costs a run."""
        return msgspec.msgpack.encode(self._actors.number_in(actor_name, *parts))

    def _on_own_log(self, function: str) -> bytes | None:
        name = self.store.writer.own_log(function)
        return None if name is None else name.encode()

    def _on_read(self, group: str, digest: bytes, offset: int, count: int) -> bytes | None:
        """Empty if there is no such file, and None in an outage."""
        try:
            return self.store.read(_value_name(group, digest), offset, count)
        except FileNotFoundError:
            return b""
        except OSError:
            return None

    def _on_upload(self, upload: bytes, offset: int, data: bytes) -> bytes | None:
        now_s = system.monotonic()
        self._uploads = {x: each for x, each in self._uploads.items() if now_s - each[0] < UPLOAD_IDLE_S}
        size = len(data) + sum(len(x) for _, chunks in self._uploads.values() for x in chunks.values())
        if not self.store.writer.accepts_values(size):
            self._uploads.pop(upload, None)
            self.store.writer.count_dropped()
            return None
        chunks = self._uploads.get(upload, (0.0, {}))[1]
        chunks[offset] = data
        self._uploads[upload] = now_s, chunks
        return b""

    def _on_store_upload(self, upload: bytes, function: str, digest: bytes, size: int) -> bytes | None:
        """Succeeds also if the value is only kept for a retry: `read` then has it."""
        chunks = [data for _, data in sorted(self._uploads.pop(upload, (0.0, {}))[1].items())]
        name = _value_name(formats.group_of(function), digest)
        if sum(map(len, chunks)) == size and self.store.write_value(name, chunks):
            return b""
        self.store.writer.count_dropped()
        return None


def _value_name(group: str, digest: bytes) -> str:
    name = formats.value_name(group, digest)
    if formats.parse_name(name) is None:
        raise FileNotFoundError(name)
    return name
