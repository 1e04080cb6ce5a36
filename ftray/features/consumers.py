"""What a process does as the consumer of a queue, and as the owner of one: the queries behind `util/queue.py`.

Role: shell. Every process serves them, under the runtime's lock.

**`AwaitEnd`** tells a queue's actor that a consumer is gone. No living process answers it, so it ends only with the
evidence of `Liveness`, or with the answer of a successor, which has the consumer's id but runs none of its code.

**`UsesGet`** precedes a task's first `get`, and the task waits for the answer. So the owner knows before any item can
be lost, whatever dies. It gives up the task's retries unless the user has set their limit. An owner that is a task
itself asks its own owner first, since its retry would run the consumer again. That chain ends at the task that has
created the queue, because its retry creates another. A pool retries its batches itself, so a batch tells its pool
(`PoolUsesGet`, or `ask_program` in a process worker).

The same query precedes a task's first `take`, and the end of its first block. Such a task is retried, but not
reconstructed. Once a block has ended, a retry fails if it returns a value, because that would lack the finished items.

Rejected: a lease with a timeout for each item (it would give the item of a slow consumer to a second one); a mark in
the worker's shared memory, or in the task's reply (both are lost with the node).
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, get_args

from ftray.base import system
from ftray.base.ids import children_prefix
from ftray.base.wire.messages import PeerHello, PushTask
from ftray.base.wire.peer_messages import PeerQuery
from ftray.base.wire.task_messages import QueueUse
from ftray.exceptions import TaskCancelledError
from ftray.owner.shell.rpc.peers import Peers, Reply
from ftray.owner.shell.runtime.context import TaskContext, current_task
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.shell.runtime.waiting import Answer, block

if TYPE_CHECKING:
    from ftray.worker.execution.state import WorkerState

NOT_YET = b"not yet"
"""A pool records a batch just after it has sent it, so the batch may ask too early."""
POOL_PAUSE_S = 0.001


class AwaitEnd(PeerQuery):
    what = "await_end"


class UsesGet(PeerQuery):
    """An attempt is about to remove items from a queue for good. The owner refuses an attempt that it has given up."""

    what = "uses_get"

    task_id: bytes
    attempt: int
    creator: bytes
    """The id prefix of the attempt that has created the queue; empty if a retry would use the same queue."""
    use: QueueUse


class PoolUsesGet(PeerQuery):
    """Works like `UsesGet`, from the actor call that runs a batch of a `multiprocessing.Pool`."""

    what = "pool_uses_get"

    task_id: bytes
    position: int
    """The position of the batch among those of the call."""


class Consumers:
    """`worker()` returns the state of this worker, or None in a driver."""

    def __init__(self, runtime: Runtime, peers: Peers, worker: Callable[[], WorkerState | None]) -> None:
        self._runtime = runtime
        self._peers = peers
        self._worker = worker
        self._noted: tuple[PushTask | None, set[tuple[bytes, QueueUse]]] = (None, set())
        """The latest task that has used `get`, and the queues of which its owner knows, as in `UsesGet`."""
        self.pools: list[Callable[[PoolUsesGet], bool]] = []
        """Marks the batch, and returns True, if it is of that pool."""
        peers.serve(PoolUsesGet, self._on_pool_uses_get)
        peers.serve(AwaitEnd, self._on_await_end)
        peers.serve(UsesGet, self._on_uses_get)

    # --- the end of a consumer ---------------------------------------------------------------------------------------

    def watch(self, worker_id: bytes, endpoint: str, on_end: Callable[[str], None]) -> None:
        """Calls `on_end(why)` under the lock when another process has ended. Not under the lock."""

        def on_answer(answer: bytes | None) -> None:
            if not (self._runtime.closed or self._peers.absent):
                on_end(self._peers.dead.get(worker_id, "its process has ended"))

        with self._runtime.lock:
            if (channel := self._peers.link_to(worker_id, endpoint)) is None:
                on_answer(None)
            else:
                self._peers.ask(channel, AwaitEnd(), on_answer)
            self._runtime.flush()

    def _on_await_end(self, peer: PeerHello, query: AwaitEnd, reply: Reply) -> None:
        if self._runtime.is_successor:
            reply(b"")

    # --- tasks that use `get` ----------------------------------------------------------------------------------------

    def note_get(self, creator: bytes, how: QueueUse = "get") -> None:
        """Returns when the owner of the running task, if there is one, knows that the task uses `get`. Not under the
        lock. Raises TaskCancelledError if the owner has given this attempt up."""
        worker = self._worker()
        if worker is not None and (running := worker.running) is not None:
            if not self._is_noted(running, use := (creator, how)):
                self._wait(partial(self._tell_owner, worker, running, use), running.task_id)
        elif how == "get" and (context := current_task.get()) is not None:
            self.tell_pool(context)

    def tell_pool(self, context: TaskContext) -> None:
        """If the context is that of a pool's call, returns when the pool knows that it must not retry the call."""
        if getattr(context, "is_unrepeatable", False):
            return
        context.is_unrepeatable = True
        if hasattr(context, "ask_program"):
            context.ask_program("uses_get")
        elif hasattr(context, "pool_position"):
            query = PoolUsesGet(context.task_id, context.pool_position())
            while self._wait(partial(self._ask, context.link.peer, query), context.task_id) == NOT_YET:
                system.sleep(POOL_PAUSE_S)

    def _wait(self, ask: Callable[[Reply], None], task_id: bytes) -> bytes:
        answer = Answer()
        with self._runtime.lock:
            ask(answer.give)
            self._runtime.flush()
        while not block(self._runtime.reactor, answer.waiter, 1.0):
            self._runtime.check_open()
        if answer.message is None:
            raise TaskCancelledError(task_id.hex())
        return bytes(answer.message)

    def _ask(self, owner: PeerHello, query: PeerQuery, reply: Reply) -> None:
        if (channel := self._peers.link_to(owner.worker_id, owner.endpoint)) is None:
            reply(None)
        else:
            self._peers.ask(channel, query, reply)

    def _is_noted(self, running: PushTask, use: tuple[bytes, QueueUse]) -> bool:
        if self._noted[0] is not running:
            own = children_prefix(running.task_id, running.attempt)
            self._noted = running, {(own, how) for how in get_args(QueueUse)}
        return use in self._noted[1]

    def _tell_owner(self, worker: WorkerState, running: PushTask, use: tuple[bytes, QueueUse], reply: Reply) -> None:
        noted = self._noted[1]

        def on_answer(answer: bytes | None) -> None:
            if answer is not None:
                noted.add(use)
            reply(answer)

        assert worker.link is not None
        self._ask(worker.link.peer, UsesGet(running.task_id, running.attempt, *use), on_answer)

    def _on_pool_uses_get(self, peer: PeerHello, query: PoolUsesGet, reply: Reply) -> None:
        if any(pool(query) for pool in self.pools):
            reply(b"")
        else:
            reply(NOT_YET if self.pools and query.task_id in self._runtime.state.tasks.by_id else None)

    def _on_uses_get(self, peer: PeerHello, query: UsesGet, reply: Reply) -> None:
        runtime = self._runtime
        task = runtime.state.on_uses_get(query.task_id, query.attempt, query.use)
        if task is None:
            reply(None)
            return
        runtime.features.on_task_changed(task.task_id)
        runtime.dispatch()
        worker = self._worker()
        running = None if worker is None else worker.running
        is_child = running is not None and task.parent_id in (running.task_id, runtime.root_context.task_id)
        use = query.creator, query.use
        if worker is None or running is None or not is_child or self._is_noted(running, use):
            reply(b"")
        else:
            self._tell_owner(worker, running, use, partial(_confirm, reply, running, worker))


def _confirm(reply: Reply, parent: PushTask, worker: WorkerState, answer: bytes | None) -> None:
    """Passes on the answer for a parent task. Its child may outlive it, so a refusal counts only while it runs."""
    reply(answer if worker.running is parent else b"")
