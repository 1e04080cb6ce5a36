"""Sends CLI queries to this node's drivers and workers.

Role: shell, under the reactor's lock. A query goes to many processes at once. It completes when all have replied or
exited, or at the timeout; the result names those that did not reply.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from functools import partial
from typing import Any, NamedTuple

import msgspec

from ftray.raylet.base.clients import Client
from ftray.wire.messages import ClientQuery, ClientReply
from ftray.wire.pending import MakeRequest, PendingRequests
from ftray.wire.reactor import Reactor
from ftray.wire.router import Router

BUSY = "it does not answer: its interpreter is busy, or it is stopped"
_decode_answer = msgspec.json.Decoder(dict[str, Any]).decode


class Reply(NamedTuple):
    """One process's reply. Without one, `payload` is None and `error` says why."""

    worker_id: bytes
    pid: int
    driver: bool
    payload: bytes | None
    error: str

    def describe(self, is_actor: bool) -> dict[str, Any]:
        """The fields that each query's row for a process has."""
        kind = "driver" if self.driver else "actor" if is_actor else "worker"
        return {"worker_id": self.worker_id.hex(), "pid": self.pid, "kind": kind, "error": self.error}

    @property
    def answer(self) -> dict[str, Any] | None:
        """Raises ValueError unless it is a JSON object."""
        return None if self.payload is None else _decode_answer(self.payload)


class WorkerQueries:
    def __init__(self, reactor: Reactor, router: Router[Client]) -> None:
        self._reactor = reactor
        self._pending: PendingRequests[bytes | None, str] = PendingRequests()
        router.register_with_payload(ClientReply, self._on_reply)

    def ask(
        self,
        clients: Collection[Client],
        what: str,
        arguments: dict[str, Any],
        timeout_ms: float,
        done: Callable[[list[Reply]], object],
    ) -> None:
        """Gathers the replies to one of the queries of `worker/diagnostics/introspection.py`."""
        self.gather(clients, lambda number: ClientQuery(number, what, arguments), timeout_ms, done)

    def gather(
        self, clients: Collection[Client], make: MakeRequest, timeout_ms: float, done: Callable[[list[Reply]], object]
    ) -> None:
        """Sends each client a request, and calls `done` once with their replies, unordered."""
        replies: list[Reply] = []

        def on_reply(client: Client, payload: bytes | None, error: str) -> None:
            replies.append(Reply(client.worker_id, client.pid, client.driver, payload, error))
            if len(replies) == len(numbers):
                timer.cancel()
                done(replies)

        def on_timeout() -> None:
            for client, number in numbers.items():
                self._pending.answer(client, number, None, BUSY)

        if not clients:
            done(replies)
            return
        numbers = {client: self._pending.add(client, partial(on_reply, client)) for client in clients}
        timer = self._reactor.call_later(timeout_ms, on_timeout)
        for client, number in numbers.items():
            client.link.send(make(number))

    def _on_reply(self, client: Client, message: ClientReply, payload: bytes) -> None:
        self._pending.answer(client, message.request, None if message.error else payload, message.error)

    def on_client_gone(self, client: Client) -> None:
        self._pending.fail(client, None, "it has ended")
