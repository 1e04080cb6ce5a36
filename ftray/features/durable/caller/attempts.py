"""One attempt of some work, as the process that runs it knows it, and its place below the attempts of other work.

Role: shell, for `repetitions.py`.

Rule: an ordinary actor's calls run below its creator, not below their caller, because they also depend on its state.
"""

from __future__ import annotations

import sys
from collections import deque
from typing import TYPE_CHECKING

from xxhash import xxh3_64_digest

from ftray.base.wire.ancestry import Kind, Level, Skip, ancestry_of, encode, last_level, levels_of
from ftray.base.wire.messages import PushActorTask
from ftray.owner.shell.runtime.context import TaskContext
from ftray.owner.tasks.records import TaskRecord
from ftray.owner.tasks.states import ENDED

if TYPE_CHECKING:
    from ftray.worker.execution.state import WorkerState


class Attempt:
    """One attempt of a task, an actor call or a job, or one block of a queue."""

    __slots__ = (
        "ancestry", "callees", "caller", "calls", "context", "creator", "handled", "is_below_repeated", "is_cleanup",
        "is_own", "item_id", "starts", "taken_from",
    )  # fmt: skip

    def __init__(self, ancestry: bytes, context: TaskContext, is_own: bool = True) -> None:
        self.ancestry = ancestry
        self.context = context
        self.is_own = is_own
        """Whether the last level of the ancestry is this attempt."""
        self.creator: bytes | None = None
        """The creator of the queue that it has consumed last."""
        self.item_id = b""
        """For a block, while it is open."""
        self.taken_from: tuple[bytes, ...] = ()
        """The queues of a block's inner blocks. A later delivery takes other items there, so it repeats no call."""
        self.caller = b""
        """The encoded `Caller`, once the attempt has called a durable actor."""
        self.is_below_repeated = False
        self.is_cleanup = False
        """Whether it, or a task above it, was submitted while an exception was handled."""
        self.callees: dict[bytes, None] = {}
        """The durable actors that it has called, or whose handles it has had."""
        self.calls: deque[TaskRecord] = deque()
        """The attempt's calls, from the oldest that is unfinished."""
        self.handled = 0
        """The id of the exception that was being handled at its latest call, or of None."""
        self.starts: dict[object, tuple[int, tuple[Skip, ...]]] = {}
        """By saved value: the number at which it was first loaded, and what it skipped then."""

    def add(self, call: TaskRecord) -> None:
        self.callees[call.actor.actor_id] = None
        self.handled = id(sys.exception())
        calls = self.calls
        calls.append(call)
        while calls[0] is not call and calls[0].state is ENDED:
            if (oldest := calls.popleft()).state is not ENDED:  # Another thread has removed the ended one.
                calls.appendleft(oldest)

    def unfinished(self) -> list[TaskRecord]:
        return [call for call in self.calls.copy() if call.state is not ENDED]


def own_ancestry(worker: WorkerState, context: TaskContext) -> bytes:
    """The ancestry of the task, call or constructor that runs in this context."""
    run = context.prefix
    creation = worker.creation
    if context.call is None:  # A restarted constructor makes new calls, which no later job has to repeat.
        parent = b"" if creation is None else creation.ancestry
        return parent and encode(Level(parent, run, run, accepts_differences=context.attempt > 0))
    message = context.call[0]
    parent = message.ancestry if creation is None else creation.ancestry
    level_id = message.task_id
    kind = Kind.TASK
    peer = context.link and context.link.peer
    owner, endpoint = (peer.worker_id, peer.endpoint) if peer else (b"", "")
    is_repeated = context.attempt > 0
    if isinstance(message, PushActorTask):
        if creation is not None and creation.durable:
            kind = Kind.METHOD
        elif not (parent or message.retriable or is_repeated or context.checkpoint):
            return b""
        if message.key:
            level_id, owner, endpoint = message.key, message.durable_caller, ""
    elif parent and (above := last_level(parent)).kind is Kind.STAND_IN:
        parent, level_id, owner, endpoint = above.parent, above.id, above.owner, ""
        is_repeated |= above.is_repeated
    if context.checkpoint is not None:
        series, ticket, name = context.checkpoint
        level_id = xxh3_64_digest(b"%b%d" % (series.id, ticket)) + series.id
        kind, owner, endpoint = Kind.CHECKPOINT, series.key, name
        is_repeated |= series.is_resumed or any(level.is_repeated for level in levels_of(parent))
    accepts = message.accepts_differences
    return ancestry_of(Level(parent, level_id, run, kind, owner, endpoint, is_repeated, accepts))
