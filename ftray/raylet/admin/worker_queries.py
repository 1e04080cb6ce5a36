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
from ftray.raylet.admin.task_store import TaskStore
from ftray.raylet.base.clients import Client
from ftray.wire.messages import ClientQuery, ClientReply
from ftray.wire.reactor import Reactor, Timer
from ftray.wire.task_reports import REPORT_REQUEST

EXITED_EVENTS_MAX = 100_000
EXITS_MAX = 10_000
BUSY = "it does not answer: its interpreter is busy, or it is stopped"


class Reply(NamedTuple):
    """One process's reply. Without one, `payload` is None and `error` says why."""

    worker_id: bytes
    pid: int
    driver: bool
    payload: bytes | None
    error: str
    timed_out: bool = False

    @property
    def answer(self) -> dict[str, Any] | None:
        answer: dict[str, Any] | None = None if self.payload is None else json.loads(self.payload)
        return answer


class _Query:
    __slots__ = ("done", "replies", "timer", "waiting")

    def __init__(self, done: Callable[[list[Reply]], object]) -> None:
        self.done = done
        self.waiting: dict[bytes, Client] = {}
        self.replies: list[Reply] = []
        self.timer: Timer | None = None


class WorkerQueries:
    """The pending queries to local processes."""

    def __init__(self, reactor: Reactor, tasks: TaskStore) -> None:
        self._tasks = tasks
        self._reactor = reactor
        self._queries: dict[int, _Query] = {}
        self._next = 0
        self.exited_events: deque[str] = deque(maxlen=EXITED_EVENTS_MAX)
        """Task events of exited workers, as JSON: dicts take far more memory."""
        self.exits: deque[tuple[float, int, str]] = deque(maxlen=EXITS_MAX)
        """(seconds since the epoch, process id, what it ran) of processes that are gone."""

    def ask(
        self, clients: Iterable[Client], what: str, arguments: dict[str, Any], timeout_ms: float,
        done: Callable[[list[Reply]], object],
    ) -> None:  # fmt: skip
        """Queries the clients and calls `done` once with their replies, unordered."""
        query = _Query(done)
        self._next += 1
        request = self._next
        for client in clients:
            query.waiting[client.worker_id] = client
            client.link.send(ClientQuery(request, what, arguments))
        if not query.waiting:
            done([])
            return
        self._queries[request] = query
        query.timer = self._reactor.call_later(timeout_ms, lambda: self._on_timeout(request))

    def on_reply(self, client: Client, message: ClientReply, payload: bytes) -> None:
        """Handles a reply. Request 0 is the unsolicited report of an exiting process."""
        if message.request == REPORT_REQUEST:
            self._tasks.on_report(client.worker_id, payload)
            return
        if message.request == 0:
            for row in json.loads(payload).get("events", ()):
                row["pid"] = client.pid
                self.exited_events.append(json.dumps(row, separators=(",", ":")))
            return
        query = self._queries.get(message.request)
        if query is None or query.waiting.pop(client.worker_id, None) is None:
            return  # it was late
        answer = None if message.error else bytes(payload)
        query.replies.append(Reply(client.worker_id, client.pid, client.driver, answer, message.error))
        self._finish_if_all(message.request, query)

    def on_client_gone(self, client: Client, what: str) -> None:
        """Records a process's death and stops waiting for its replies."""
        self.exits.append((system.wall_time(), client.pid, what))
        for request, query in list(self._queries.items()):
            if query.waiting.pop(client.worker_id, None) is not None:
                query.replies.append(Reply(client.worker_id, client.pid, client.driver, None, "it has ended"))
                self._finish_if_all(request, query)

    def _finish_if_all(self, request: int, query: _Query) -> None:
        if not query.waiting:
            del self._queries[request]
            if query.timer is not None:
                query.timer.cancel()
            query.done(query.replies)

    def _on_timeout(self, request: int) -> None:
        query = self._queries.pop(request, None)
        if query is not None:
            for client in query.waiting.values():
                query.replies.append(Reply(client.worker_id, client.pid, client.driver, None, BUSY, True))
            query.done(query.replies)
