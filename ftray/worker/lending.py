"""When a worker whose thread waits lends its CPU to other tasks: while what it waits for is still being made.

Role: shell, in workers. A short wait lends nothing. After `block_notice_ms` the worker tells its raylet, which runs
another task meanwhile, and hands back what queues behind the waiting one (`Executor.blocked`).

Of an object that this process has borrowed only its owner knows whether it is ready. While the owner's answers are on
their way there is nothing to wait for but messages and copies, for which a task needs its CPU itself. So the owner is
pinged first: it answers in the order in which it was asked, and what has not arrived before the pong is not ready.

Rejected: lending whenever a wait takes long (a task that reads a thousand objects lets another one start beside it, and
both have half of a CPU); an answer from the owner for each object that is not ready (nearly all are there in a moment).
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from ftray import system
from ftray.ownership.objects import PENDING
from ftray.wire.messages import PeerPing, PeerPong
from ftray.worker.waiting import Waiter, block

if TYPE_CHECKING:
    from ftray.worker.core import Core
    from ftray.worker.execution import Executor


class _Question:
    """What a thread waits with while owners are pinged: done when its waiter is, or when the answer is yes."""

    __slots__ = ("pings", "unfinished", "waiter")

    def __init__(self, waiter: Waiter) -> None:
        self.waiter = waiter
        self.pings: dict[int, list[bytes]] = {}
        """By number, what has been asked of that owner."""
        self.unfinished = False

    @property
    def lock(self) -> system.Lock:
        return self.waiter.lock  # a thread that lets another one read sees the answer within 50 ms

    @property
    def remaining(self) -> int:
        return 0 if self.unfinished else self.waiter.remaining


class Lending:
    """See the module."""

    def __init__(self, core: Core) -> None:
        self.core = core
        self._asked: dict[int, _Question] = {}
        """By the number of a ping that was not answered."""
        self._pings = 0

    def block(
        self, executor: Executor, waiter: Waiter, timeout_s: float | None, object_ids: Iterable[bytes] | None
    ) -> bool:
        """`waiting.block` in a worker. `object_ids`: what is waited for, unless it is sure to be unfinished."""
        core = self.core
        notice_s = core.config.block_notice_ms / 1000.0
        if timeout_s is not None and timeout_s <= notice_s:
            return block(core.reactor, waiter, timeout_s)
        deadline = None if timeout_s is None else system.monotonic() + timeout_s
        if block(core.reactor, waiter, notice_s):
            return True
        if object_ids is not None and not self._is_unfinished(waiter, object_ids, deadline):
            return waiter.remaining <= 0
        executor.blocked()
        lent_s = system.perf_counter()
        try:
            return block(core.reactor, waiter, _left(deadline))
        finally:
            executor.events.waited(core.context().task_id, lent_s)
            executor.unblocked()

    def _is_unfinished(self, waiter: Waiter, object_ids: Iterable[bytes], deadline: float | None) -> bool:
        """Whether something that is waited for is still being made. False: the wait is over, one way or the other."""
        core = self.core
        question = _Question(waiter)
        borrowed: dict[bytes, tuple[str, list[bytes]]] = {}
        with core.lock:
            for object_id in object_ids:
                entry = core.entries.get(object_id)
                if entry is None or entry.state is not PENDING:
                    continue
                if entry.owner is None:
                    return True  # a task of ours makes it
                borrowed.setdefault(entry.owner, (entry.owner_endpoint, []))[1].append(object_id)
            for owner, (endpoint, asked) in borrowed.items():
                link = core.peers.link_to(owner, endpoint)
                if link is not None:  # else they have failed just now
                    self._pings += 1
                    self._asked[self._pings] = question
                    question.pings[self._pings] = asked
                    link.send(PeerPing(self._pings))
            if not question.pings:
                return waiter.remaining > 0
            core.settle()
        try:
            block(core.reactor, question, _left(deadline))
        finally:
            with core.lock:
                for number in question.pings:
                    self._asked.pop(number, None)
        return question.unfinished and waiter.remaining > 0

    def answered(self, message: PeerPong) -> None:
        """An owner has answered all that it could before, under the core's lock."""
        question = self._asked.pop(message.number, None)
        if question is not None:
            entries = self.core.entries
            asked = question.pings.pop(message.number)
            pending = any((entry := entries.get(x)) is not None and entry.state is PENDING for x in asked)
            question.unfinished = pending or not question.pings


def _left(deadline: float | None) -> float | None:
    return None if deadline is None else max(0.0, deadline - system.monotonic())
