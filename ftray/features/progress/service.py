"""The owner's and the holder's part in the progress of tasks (`wire/progress_queries.py`).

Role: shell around `saved.py`. A holder has one value for each user call of a task, and does not look into
it. Its space (`space.py`) and its files may block, so it works in callback threads.

Rejected: the GCS (a model's weights would go through the Raft log); the owner as holder (it may be on a spot node,
while the job ends with its driver anyway).
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from functools import partial
from typing import Protocol

from msgspec.msgpack import encode

from ftray.base import system
from ftray.base.wire.messages import PeerHello
from ftray.base.wire.progress_queries import (
    STALE_BASE,
    Checkpoint,
    ForgetProgress,
    LoadProgress,
    Part,
    PoolTicket,
    ProgressTicket,
    ProgressWarning,
    SaveProgress,
    Ticket,
)
from ftray.features.progress.saved import Ended, Rank, Saved, rank_of
from ftray.features.progress.space import ProgressSpace, Segment, StoredPart
from ftray.owner.features import Feature
from ftray.owner.shell.objects.access import ObjectAccess
from ftray.owner.shell.rpc.peers import Peers, Reply
from ftray.owner.shell.runtime.callbacks import Callbacks
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.shell.submission.task_manager import TaskManager
from ftray.owner.tasks.records import TaskRecord
from ftray.owner.tasks.states import SENT

log = logging.getLogger("ftray.worker")

TOPICS_MAX = 10_000


class ProgressFiles(Protocol):
    """The files of saved progress (`checkpoints/progress_files.py`). The methods block."""

    def write(self, checkpoint: Checkpoint, call: str, parts: Sequence[bytes]) -> None: ...
    def read(self, checkpoint: Checkpoint, call: str) -> list[StoredPart]: ...
    def delete(self, checkpoint: Checkpoint, call: str) -> None: ...


class ProgressTickets(Feature):
    """Gives an owner's attempts their tickets to save progress. Methods run under the runtime's lock.
    `checkpoint_of(task)` names the task's checkpoint, if it has one."""

    def __init__(
        self,
        runtime: Runtime,
        peers: Peers,
        tasks: TaskManager,
        holder: ProgressHolder,
        checkpoint_of: Callable[[TaskRecord], Checkpoint | None],
    ) -> None:
        self._runtime = runtime
        self._peers = peers
        self._tasks = tasks
        self._holder = holder
        self._checkpoint_of = checkpoint_of
        self.on_end: dict[bytes, Callable[[bool], object]] = {}
        """The callback for the end of each task that has saved progress. Its argument is whether the task failed."""
        self.watched = self.on_end.keys()
        self.pools: list[Callable[[PoolTicket], Ticket | None]] = []
        peers.serve(ProgressTicket, self._on_ticket)
        peers.serve(PoolTicket, self._on_pool_ticket)

    def on_task_ended(self, task: TaskRecord) -> None:
        self._end(task, failed=False)

    def on_task_failed(self, task: TaskRecord, error: object) -> None:
        self._end(task, failed=True)

    def on_attempts_discarded(self, task: TaskRecord) -> None:
        self._end(task, failed=True)

    def _end(self, task: TaskRecord, failed: bool) -> None:
        if (on_end := self.on_end.pop(task.task_id, None)) is not None:
            on_end(failed)

    def _on_pool_ticket(self, peer: PeerHello, query: PoolTicket, reply: Reply) -> None:
        tickets = (pool(query) for pool in self.pools)
        reply(next((encode(ticket) for ticket in tickets if ticket is not None), b""))

    def _on_ticket(self, peer: PeerHello, query: ProgressTicket, reply: Reply) -> None:
        tasks = self._tasks
        task = tasks.table.by_id.get(query.task_id)
        generation = self._runtime.generation
        rank = None if task is None else rank_of(query.attempt, self._running(task), task.last_attempt, generation)
        if task is None or rank is None:
            reply(b"")
            return
        checkpoint = self._checkpoint_of(task)
        self.on_end[task.task_id] = partial(self.forget, task.task_id, query.holder, checkpoint, rank)
        if query.saves:
            tasks.costs.on_progress_saved(task.task_id, self._runtime.reactor.now_ms())
            if task.losses is not None:
                task.losses.saved_digest = query.digest
        reply(encode(Ticket(rank, checkpoint)))

    def _running(self, task: TaskRecord) -> list[int]:
        if (race := self._tasks.backups.races.get(task.task_id)) is not None:
            return [each.attempt for each in race.running.values()]
        return [task.attempt] if task.state is SENT else []

    def forget(
        self, task_id: bytes, holder: tuple[bytes, str], checkpoint: Checkpoint | None, ticket: Rank, failed: bool
    ) -> None:
        query = ForgetProgress(task_id, None if failed else checkpoint, ticket)
        if holder[0] == self._runtime.worker_id:
            self._holder.forget(query)
        elif not self._runtime.closed and (channel := self._peers.link_to(*holder)) is not None:
            self._peers.ask(channel, query, lambda answer: None)


class _Value(Saved[StoredPart]):
    """The value of one call, with the segments that have its parts."""

    def __init__(self, space: ProgressSpace) -> None:
        super().__init__()
        self._space = space
        self._segments: list[Segment] = []
        self._staging: Segment | None = None
        self.has_read_file = False
        self.arguments: dict[bytes, int] = {}

    def store(self, query: SaveProgress) -> bool:
        """Stores a wanted part, and returns whether a new value has taken effect. Raises OSError."""
        if query.index == 0:
            self._release_staging()
            size_bytes = max(1, query.size_bytes)
            self._staging = self._space.reserve(size_bytes, () if query.base else self._segments)
        assert self._staging is not None
        try:
            part = self._staging.add(query.data)
        except OSError:
            self._release_staging()
            raise
        if not self.add(query.rank, query.index, query.count, part, bool(query.base)):
            return False
        if not query.base:
            self._release_segments()
        self.arguments = query.arguments
        self._segments.append(self._staging)
        self._staging = None
        return True

    def release(self) -> None:
        self._release_staging()
        self._release_segments()

    def _release_staging(self) -> None:
        self.drop_staged()
        if self._staging is not None:
            self._space.release(self._staging)
            self._staging = None

    def _release_segments(self) -> None:
        while self._segments:
            self._space.release(self._segments.pop())


class _Slot:
    """The progress of one task. Its lock guards `calls`."""

    def __init__(self, owner: bytes) -> None:
        self.owner = owner
        self.calls: dict[str, _Value] = {}
        self.newest: Rank = ()
        """The highest rank of all parts that have arrived, stored or not."""
        self.lock = system.Lock()


class ProgressHolder(Feature):
    def __init__(self, runtime: Runtime, peers: Peers, objects: ObjectAccess, callbacks: Callbacks) -> None:
        self._runtime = runtime
        self._peers = peers
        self._callbacks = callbacks
        self.space = ProgressSpace(objects)
        self._warned: set[str] = set()
        self.files: ProgressFiles | None = None
        """The files of saved progress. Only the driver of a job with a checkpoint directory has them."""
        self.job_may_restart = False
        """This process is the driver of a submitted job that has restarts left."""
        self.slots: dict[bytes, _Slot] = {}
        self._ended = Ended()
        peers.serve(SaveProgress, lambda peer, query, reply: self._start(query, partial(self._save, query), reply))
        peers.serve(LoadProgress, lambda peer, query, reply: self._start(query, partial(self._load, query), reply))
        peers.serve(ForgetProgress, self._on_forget)
        peers.serve(ProgressWarning, self._on_warning)

    def _start(self, query: SaveProgress | LoadProgress, work: Callable[[_Slot], bytes], reply: Reply) -> None:
        if isinstance(query, SaveProgress) and self._ended.is_late(query.task_id, query.rank):
            reply(b"")
            return
        slot = self.slots.get(query.task_id) or _Slot(query.owner[0])
        if isinstance(query, SaveProgress):
            slot.newest = max(slot.newest, query.rank)
        # A load needs a slot only for the parts of a file, and may be late too.
        is_kept = isinstance(query, SaveProgress) or (query.checkpoint is not None and query.task_id not in self._ended)
        # The link shows the owner's death.
        if is_kept and (slot.owner == self._runtime.worker_id or self._peers.link_to(*query.owner)):
            self.slots[query.task_id] = slot

        def locked() -> bytes:
            with slot.lock:
                return work(slot)

        self._answer_in_thread(locked, reply)

    def _answer_in_thread(self, work: Callable[[], bytes | None], reply: Reply) -> None:
        def run() -> None:
            answer = None
            try:
                answer = work() or b""
            finally:
                with self._runtime.lock:
                    reply(answer)
                    self._runtime.flush()

        self._callbacks.submit(run)

    def _save(self, query: SaveProgress, slot: _Slot) -> bytes:
        if self.slots.get(query.task_id) is not slot:
            return b""
        value = slot.calls.setdefault(query.call, _Value(self.space))
        if not value.wants(query.rank, query.index):
            return b""
        if query.base and query.base != value.rank:
            return STALE_BASE
        try:
            if value.store(query) and query.checkpoint is not None and self.files is not None:
                self.files.write(query.checkpoint, query.call, [read() for read in value.parts])
        except OSError as error:
            return str(error).encode(errors="replace")
        return b""

    def _load(self, query: LoadProgress, slot: _Slot) -> bytes:
        value = slot.calls.setdefault(query.call, _Value(self.space))
        try:
            if not (value.parts or value.has_read_file) and query.checkpoint is not None and self.files is not None:
                value.parts = self.files.read(query.checkpoint, query.call)
                value.has_read_file = True
            data = value.parts[query.index]() if query.index < len(value.parts) else b""
        except OSError as error:
            return encode(Part(error=str(error)))
        part = Part(value.rank, len(value.parts), data, job_may_restart=self.job_may_restart)
        part.arguments = value.arguments
        return encode(part)

    def _on_warning(self, peer: PeerHello, query: ProgressWarning, reply: Reply) -> None:
        self._answer_in_thread(partial(self.warn, query.topic, query.text), reply)

    def warn(self, topic: str, text: str) -> None:
        """Logs the first text of each topic. Call it without the lock."""
        with self._runtime.lock:
            if topic in self._warned:
                return
            if len(self._warned) >= TOPICS_MAX:
                self._warned.clear()
            self._warned.add(topic)
        log.warning("%s", text)

    def on_process_dead(self, worker_id: bytes) -> None:
        """Drops the progress of a dead owner's tasks. It has no successor, so they never run again."""
        for task_id in [x for x, slot in self.slots.items() if slot.owner == worker_id]:
            self._drop(task_id)

    def close(self) -> None:
        """Frees the space at the end of the session. Call it without the lock."""
        with self._runtime.lock:
            for task_id in list(self.slots):
                self._drop(task_id)

    def _on_forget(self, peer: PeerHello, query: ForgetProgress, reply: Reply) -> None:
        self.forget(query)
        reply(b"")

    def forget(self, query: ForgetProgress) -> None:
        """Drops the progress of a task that has ended. Call it under the lock."""
        self._ended.add(query.task_id, query.last_ticket)
        slot = self.slots.get(query.task_id)
        # A reconstruction may have saved its own progress meanwhile.
        if slot is not None and self._ended.is_late(query.task_id, slot.newest):
            self._drop(query.task_id, query.checkpoint)

    def _drop(self, task_id: bytes, checkpoint: Checkpoint | None = None) -> None:
        """Frees a task's space, and with `checkpoint` deletes its files."""
        slot = self.slots.pop(task_id)
        files = self.files

        def release() -> None:
            with slot.lock:
                while slot.calls:
                    call, value = slot.calls.popitem()
                    value.release()
                    if checkpoint is not None and files is not None:
                        files.delete(checkpoint, call)

        self._callbacks.submit(release)
