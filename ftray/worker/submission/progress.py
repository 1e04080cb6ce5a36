"""The owner's and the keeper's part in the progress of tasks (`wire/progress_queries.py`).

Role: shell around `ownership/progress.py`. A keeper puts each part of a value into its node's object store, which
spills it, and frees it with the keeper. That may block, so it is done in callback threads.

Rejected: the GCS (a model's weights would go through the Raft log); the owner as keeper (it may be on a spot node,
while the job ends with its driver anyway).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Protocol

from msgspec.msgpack import encode

from ftray import system
from ftray.exceptions import FtrayError
from ftray.ownership.progress import Ended, Rank, Saved, rank_of
from ftray.ownership.task_states import SENT
from ftray.ownership.tasks import TaskRecord
from ftray.serialization.codec import serialize
from ftray.wire.messages import PeerHello
from ftray.wire.progress_queries import Checkpoint, ForgetProgress, LoadProgress, Part, ProgressTurn, SaveProgress, Turn
from ftray.worker.objects.access import ObjectAccess
from ftray.worker.objects.refs import ObjectRef
from ftray.worker.rpc.peers import Peers, Reply
from ftray.worker.runtime.callbacks import Callbacks
from ftray.worker.runtime.state import Runtime
from ftray.worker.submission.task_manager import TaskManager


class ProgressFiles(Protocol):
    """See `checkpoints/progress_files.py`. The methods block."""

    def write(self, checkpoint: Checkpoint, parts: Sequence[bytes]) -> None: ...
    def read(self, checkpoint: Checkpoint) -> Iterable[bytes]: ...
    def delete(self, checkpoint: Checkpoint) -> None: ...


class ProgressTurns:
    """In an owner, under the runtime's lock."""

    def __init__(self, runtime: Runtime, peers: Peers, tasks: TaskManager, keeper: ProgressKeeper) -> None:
        self._runtime, self._peers, self._tasks, self._keeper = runtime, peers, tasks, keeper
        peers.serve(ProgressTurn, self._on_turn)

    def _on_turn(self, peer: PeerHello, query: ProgressTurn, reply: Reply) -> None:
        tasks = self._tasks
        task = tasks.table.by_id.get(query.task_id)
        generation = self._runtime.generation
        rank = None if task is None else rank_of(query.attempt, self._running(task), task.last_attempt, generation)
        if task is None or rank is None:
            reply(b"")
            return
        checkpoint = tasks.checkpoints.key_of(task) if tasks.checkpoints is not None else None
        tasks.on_end[task.task_id] = partial(self._forget, task.task_id, query.keeper, checkpoint, rank)
        if query.saves:
            tasks.costs.on_progress_saved(task.task_id, self._runtime.reactor.now_ms())
        reply(encode(Turn(rank, checkpoint)))

    def _running(self, task: TaskRecord) -> list[int]:
        if (race := self._tasks.backups.races.get(task.task_id)) is not None:
            return [each.attempt for each in race.running.values()]
        return [task.attempt] if task.state is SENT else []

    def _forget(
        self, task_id: bytes, keeper: tuple[bytes, str], checkpoint: Checkpoint | None, turn: Rank, failed: bool
    ) -> None:
        query = ForgetProgress(task_id, None if failed else checkpoint, turn)
        if keeper[0] == self._runtime.worker_id:
            self._keeper.forget(query)
        elif not self._runtime.closed and (channel := self._peers.link_to(*keeper)) is not None:
            self._peers.ask(channel, query, lambda answer: None)


class _Slot(Saved[ObjectRef[bytes]]):
    def __init__(self, owner: bytes) -> None:
        super().__init__()
        self.owner = owner
        self.newest: Rank = ()
        """Of all parts that have arrived, stored or not."""
        self.lock = system.Lock()
        self.has_read_file = self.is_forgotten = False


class ProgressKeeper:
    def __init__(self, runtime: Runtime, peers: Peers, objects: ObjectAccess, callbacks: Callbacks) -> None:
        self._runtime, self._peers, self._objects, self._callbacks = runtime, peers, objects, callbacks
        self.files: ProgressFiles | None = None
        """Set in the driver of a job with a checkpoint directory."""
        self.slots: dict[bytes, _Slot] = {}
        self._ended = Ended()
        peers.serve(SaveProgress, lambda peer, query, reply: self._start(query, partial(self._save, query), reply))
        peers.serve(LoadProgress, lambda peer, query, reply: self._start(query, partial(self._load, query), reply))
        peers.serve(ForgetProgress, self._on_forget)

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

        def run() -> None:
            answer = None
            try:
                with slot.lock:
                    answer = work(slot)
            finally:
                with self._runtime.lock:
                    reply(answer)
                    self._runtime.flush()

        self._callbacks.submit(run)

    def _put(self, data: bytes) -> ObjectRef[bytes]:
        return ObjectRef(self._objects.put(serialize(data)), self._objects)

    def _save(self, query: SaveProgress, slot: _Slot) -> bytes:
        try:
            is_new = slot.add(query.rank, query.index, query.count, self._put(query.data))
            if is_new and query.checkpoint is not None and self.files is not None and not slot.is_forgotten:
                self.files.write(query.checkpoint, self._objects.get(slot.parts, None))
        except FtrayError as error:
            return str(error).encode(errors="replace")
        return b""

    def _load(self, query: LoadProgress, slot: _Slot) -> bytes:
        try:
            if not (slot.parts or slot.has_read_file) and query.checkpoint is not None and self.files is not None:
                slot.parts = [self._put(data) for data in self.files.read(query.checkpoint)]
                slot.has_read_file = True
            data = self._objects.get_one(slot.parts[query.index], None) if query.index < len(slot.parts) else b""
        except FtrayError as error:
            return encode(Part(error=str(error)))
        return encode(Part(slot.rank, len(slot.parts), data))

    def on_process_dead(self, worker_id: bytes) -> None:
        """It has no successor, so its tasks never run again."""
        for task_id in [x for x, slot in self.slots.items() if slot.owner == worker_id]:
            del self.slots[task_id]
            self._runtime.tick_soon()

    def _on_forget(self, peer: PeerHello, query: ForgetProgress, reply: Reply) -> None:
        self.forget(query)
        reply(b"")

    def forget(self, query: ForgetProgress) -> None:
        """Under the lock."""
        self._ended.add(query.task_id, query.last_turn)
        if query.task_id in self.slots and not self._ended.is_late(query.task_id, self.slots[query.task_id].newest):
            return  # A reconstruction has saved its own meanwhile.
        slot, checkpoint, files = self.slots.pop(query.task_id, None), query.checkpoint, self.files
        self._runtime.tick_soon()
        if slot is not None and checkpoint is not None and files is not None:
            slot.is_forgotten = True

            def delete() -> None:
                with slot.lock:
                    files.delete(checkpoint)

            self._callbacks.submit(delete)
