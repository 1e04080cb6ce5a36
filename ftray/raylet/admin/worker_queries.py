"""Sends CLI queries to this node's drivers and workers, and keeps the task events of exited workers.

Role: shell, under the reactor's lock. A query goes to many processes at once. It completes when all have replied or
exited, or at the timeout; the result names those that did not reply.
"""

from __future__ import annotations

import json
from collections import deque
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

from ftray import system
from ftray.raylet.base.clients import Client
from ftray.wire.messages import AskClient, ClientAnswer
from ftray.wire.reactor import Reactor, Timer

LEFT_EVENTS_MAX = 100_000
LIVES_MAX = 10_000
BUSY = "it does not answer: its interpreter is busy, or it is stopped"


class Said(NamedTuple):
    """One process's reply. Without one, `answer` is None and `error` says why."""

    worker_id: bytes
    pid: int
    driver: bool
    answer: dict[str, Any] | None
    error: str


class _Question:
    __slots__ = ("done", "said", "timer", "waiting")

    def __init__(self, done: Callable[[list[Said]], None]) -> None:
        self.done = done
        self.waiting: dict[bytes, Client] = {}
        self.said: list[Said] = []
        self.timer: Timer | None = None


class Asking:
    """The pending queries to local processes."""

    def __init__(self, reactor: Reactor) -> None:
        self._reactor = reactor
        self._questions: dict[int, _Question] = {}
        self._next = 0
        self.left_events: deque[str] = deque(maxlen=LEFT_EVENTS_MAX)
        """Task events of exited workers, as JSON: dicts take far more memory."""
        self.lives: deque[tuple[float, int, str, str]] = deque(maxlen=LIVES_MAX)
        """(seconds since the epoch, process id, "ended", what it ran) of processes that are gone."""

    def ask(
        self,
        clients: Iterable[Client],
        what: str,
        arguments: dict[str, Any],
        timeout_ms: float,
        done: Callable[[list[Said]], None],
    ) -> None:
        """Queries the clients and calls `done` once with their replies, unordered."""
        question = _Question(done)
        self._next += 1
        request = self._next
        for client in clients:
            question.waiting[client.worker_id] = client
            client.link.send(AskClient(request, what, arguments))
        if not question.waiting:
            done([])
            return
        self._questions[request] = question
        question.timer = self._reactor.call_later(timeout_ms, lambda: self._late(request))

    def answered(self, client: Client, message: ClientAnswer, payload: bytes | bytearray) -> None:
        """Handles a reply. Request 0 is the unsolicited report of an exiting process."""
        if message.request == 0:
            for row in json.loads(bytes(payload)).get("events", ()):
                row["pid"] = client.pid
                self.left_events.append(json.dumps(row, separators=(",", ":")))
            return
        question = self._questions.get(message.request)
        if question is None or question.waiting.pop(client.worker_id, None) is None:
            return  # it was late
        answer = None if message.error else json.loads(bytes(payload))
        question.said.append(Said(client.worker_id, client.pid, client.driver, answer, message.error))
        self._finish_if_all(message.request, question)

    def gone(self, client: Client, what: str) -> None:
        """Records a process's death and stops waiting for its replies."""
        self.lives.append((system.wall_time(), client.pid, "ended", what))
        for request, question in list(self._questions.items()):
            if question.waiting.pop(client.worker_id, None) is not None:
                question.said.append(Said(client.worker_id, client.pid, client.driver, None, "it has ended"))
                self._finish_if_all(request, question)

    def _finish_if_all(self, request: int, question: _Question) -> None:
        if not question.waiting:
            del self._questions[request]
            if question.timer is not None:
                question.timer.cancel()
            question.done(question.said)

    def _late(self, request: int) -> None:
        question = self._questions.pop(request, None)
        if question is not None:
            for client in question.waiting.values():
                question.said.append(Said(client.worker_id, client.pid, client.driver, None, BUSY))
            question.done(question.said)
