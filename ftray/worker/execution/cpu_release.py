"""Releases a blocked worker's CPU to other tasks while the objects it waits for are still being computed.

Role: shell, in workers. A short wait releases nothing. After `block_notice_ms` the worker notifies its raylet, which
runs another task, and returns the tasks queued behind the blocked one (`Executor.blocked`).

Only the owner knows whether a borrowed object is ready. While its answers are in transit, the task waits only for
messages and copies, and needs its CPU. So the worker pings the owner first. The owner answers in order, so an object
that has not arrived before the pong is not ready.

Rejected: releasing on any long wait (a task that reads a thousand objects would let another start, and each would get
half a CPU); a reply from the owner for each pending object (nearly all are ready moments later).
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from ftray import system
from ftray.ownership.objects import PENDING
from ftray.wire.messages import PeerPing, PeerPong
from ftray.worker.runtime.waiting import Waiter, block

if TYPE_CHECKING:
    from ftray.worker.core import Core
    from ftray.worker.execution.executor import Executor


class _Question:
    """A waiter used while owners are pinged: done when its own waiter is, or an object proves unfinished."""

    __slots__ = ("pings", "unfinished", "waiter")

    def __init__(self, waiter: Waiter) -> None:
        self.waiter = waiter
        self.pings: dict[int, list[bytes]] = {}
        """Ping number -> the objects requested from that owner."""
        self.unfinished = False

    @property
    def lock(self) -> system.Lock:
        return self.waiter.lock  # a thread that is not the reader sees the answer within 50 ms

    @property
    def remaining(self) -> int:
        return 0 if self.unfinished else self.waiter.remaining


class Lending:
    """Blocks a worker's thread, and decides when to release its CPU."""

    def __init__(self, core: Core) -> None:
        self.core = core
        self._asked: dict[int, _Question] = {}
        """Unanswered pings, by number."""
        self._pings = 0

    def block(
        self, executor: Executor, waiter: Waiter, timeout_s: float | None, object_ids: Iterable[bytes] | None
    ) -> bool:
        """`waiting.block` in a worker. `object_ids`: the awaited objects, or None if known to be unfinished."""
        core = self.core
        notice_s = core.runtime.config.block_notice_ms / 1000.0
        if timeout_s is not None and timeout_s <= notice_s:
            return block(core.runtime.reactor, waiter, timeout_s)
        deadline = None if timeout_s is None else system.monotonic() + timeout_s
        if block(core.runtime.reactor, waiter, notice_s):
            return True
        if object_ids is not None and not self._is_unfinished(waiter, object_ids, deadline):
            return waiter.remaining <= 0
        executor.blocked()
        lent_s = system.perf_counter()
        try:
            return block(core.runtime.reactor, waiter, _left(deadline))
        finally:
            executor.events.waited(core.runtime.context().task_id, lent_s)
            executor.unblocked()

    def _is_unfinished(self, waiter: Waiter, object_ids: Iterable[bytes], deadline: float | None) -> bool:
        """Whether an awaited object is still being computed. False: the wait has finished or timed out."""
        core = self.core
        question = _Question(waiter)
        borrowed: dict[bytes, tuple[str, list[bytes]]] = {}
        with core.runtime.lock:
            for object_id in object_ids:
                entry = core.runtime.entries.get(object_id)
                if entry is None or entry.state is not PENDING:
                    continue
                if entry.owner is None:
                    return True  # a task submitted here produces it
                borrowed.setdefault(entry.owner, (entry.owner_endpoint, []))[1].append(object_id)
            for owner, (endpoint, asked) in borrowed.items():
                link = core.peers.link_to(owner, endpoint)
                if link is not None:  # otherwise they have just failed
                    self._pings += 1
                    self._asked[self._pings] = question
                    question.pings[self._pings] = asked
                    link.send(PeerPing(self._pings))
            if not question.pings:
                return waiter.remaining > 0
            core.runtime.flush()
        try:
            block(core.runtime.reactor, question, _left(deadline))
        finally:
            with core.runtime.lock:
                for number in question.pings:
                    self._asked.pop(number, None)
        return question.unfinished and waiter.remaining > 0

    def answered(self, message: PeerPong) -> None:
        """Handles a pong: the owner has sent all that was ready. Under the core's lock."""
        question = self._asked.pop(message.number, None)
        if question is not None:
            entries = self.core.runtime.entries
            asked = question.pings.pop(message.number)
            pending = any((entry := entries.get(x)) is not None and entry.state is PENDING for x in asked)
            question.unfinished = pending or not question.pings


def _left(deadline: float | None) -> float | None:
    return None if deadline is None else max(0.0, deadline - system.monotonic())
