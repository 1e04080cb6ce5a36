"""Answers commits once their records are durable, or as soon as waiting for that would hold up the job.

Role: shell, in the driver. One thread writes; the commits that arrive during one sync share the next (group commit).

| the directory | a commit is answered |
| --- | --- |
| works | after its record has been written |
| refuses at once | after one attempt; the record is retried with the next commit, and on a timer |
| fails slowly, or a write has not ended after `STALL_MS` | at once; the record is retried in the background |
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from queue import Empty

from ftray.base import system
from ftray.base.wire.reactor import Reactor
from ftray.base.wire.threads import start_thread
from ftray.features.checkpoints.deadlines import no_answer
from ftray.features.checkpoints.formats import Record
from ftray.features.checkpoints.handoff import Handoff
from ftray.features.checkpoints.outages import Activity
from ftray.features.checkpoints.store import RETRY_S, CheckpointStore

log = logging.getLogger("ftray.checkpoints")

STALL_MS = 15_000.0
CLOSE_TIMEOUT_S = 30.0


class Commits:
    def __init__(self, reactor: Reactor, handoff: Handoff, store: CheckpointStore) -> None:
        self._reactor = reactor
        self._handoff = handoff
        self._store = store
        self._writer = store.writer
        self._outages = store.directory.outages
        self._held: deque[tuple[int, Callable[[bytes], None]]] = deque()
        """The unanswered commits, with their numbers."""
        self._count = 0
        self._writing_since_s: float | None = None
        self._is_watching = self._is_closing = False
        self._wakes: system.SimpleQueue[None] = system.SimpleQueue()
        self._thread = start_thread("ftray-checkpoint-commits", self._run)

    def commit(self, function: str, key: bytes, record: Record, reply: Callable[[bytes], None]) -> None:
        """Queues a record for writing. Call it under the runtime's lock; `reply` is called under that lock too."""
        waits = not (self._outages.is_slow(Activity.WRITE_LOGS) or self._store.directory.is_stalled())
        self._writer.add(function, key, record, bounded=self._outages.error(Activity.WRITE_LOGS) is not None)
        self._count += 1
        self._held.append((self._count, reply))
        if self._wakes.empty():
            self._wakes.put(None)
        if not waits:
            self._handoff.post_locked(partial(self._answer, self._count))
        elif not self._is_watching:
            self._is_watching = True
            self._reactor.call_later(STALL_MS / 3, self._watch)

    def _answer(self, last: int) -> None:
        held = self._held
        while held and held[0][0] <= last:
            held.popleft()[1](b"")

    def _watch(self) -> None:
        self._is_watching = bool(self._held)
        if not self._held:
            return
        since_s = self._writing_since_s
        if since_s is not None and (waited_s := system.monotonic() - since_s) * 1000.0 >= STALL_MS:
            self._store.directory.on_failure(Activity.WRITE_LOGS, no_answer(waited_s), since_s)
            self._handoff.post_locked(partial(self._answer, self._count))
        self._reactor.call_later(STALL_MS / 3, self._watch)

    def _run(self) -> None:
        while True:
            with suppress(Empty):
                self._wakes.get(timeout=RETRY_S if self._writer.backlog.records else None)
            is_last = self._is_closing
            last = self._count
            self._writing_since_s = system.monotonic()
            try:
                self._store.finish() if is_last else self._writer.flush()
            except Exception:
                log.exception("checkpoints could not be written")
            self._writing_since_s = None
            if self._held:
                self._handoff.post(partial(self._answer, last))
            if is_last:
                return

    def close(self) -> None:
        """Writes what waits, within a bounded time. Not under the lock."""
        self._is_closing = True
        self._wakes.put(None)
        self._thread.join(CLOSE_TIMEOUT_S)
