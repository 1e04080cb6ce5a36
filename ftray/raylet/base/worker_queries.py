"""Sends queries to this node's drivers and workers.

Role: shell, under the reactor's lock. A query goes to many processes at once. It completes when all have replied or
exited, or at the timeout; the result names those that did not reply.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from functools import partial
from typing import Any, Generic, NamedTuple, TypeVar

from ftray.base.wire.messages import ClientQuery, ClientReply
from ftray.base.wire.pending import MakeRequest, PendingRequests
from ftray.base.wire.queries import ProcessQuery
from ftray.base.wire.reactor import Reactor
from ftray.base.wire.router import Router
from ftray.raylet.base.clients import Client

BUSY = "it does not answer: its interpreter is busy, or it is stopped"

A = TypeVar("A")


class Reply(NamedTuple, Generic[A]):
    """One process's reply. Without one, `payload` is None and `error` says why."""

    worker_id: bytes
    pid: int
    driver: bool
    payload: bytes | None
    error: str
    decode: Callable[[bytes], A]

    def describe(self, is_actor: bool) -> dict[str, Any]:
        """The fields that each query's row for a process has."""
        kind = "driver" if self.driver else "actor" if is_actor else "worker"
        return {"worker_id": self.worker_id.hex(), "pid": self.pid, "kind": kind, "error": self.error}

    @property
    def answer(self) -> A | None:
        """The decoded payload. Raises ValueError if it is malformed."""
        return None if self.payload is None else self.decode(self.payload)


class WorkerQueries:
    def __init__(self, reactor: Reactor, router: Router[Client]) -> None:
        self._reactor = reactor
        self._pending: PendingRequests[bytes | None, str] = PendingRequests()
        router.register_with_payload(ClientReply, self._on_reply)

    def ask(
        self,
        clients: Collection[Client],
        query: ProcessQuery[A],
        timeout_ms: float,
        done: Callable[[list[Reply[A]]], object],
    ) -> None:
        """Sends each client a query, and calls `done` once with their replies, unordered."""
        arguments = query.wire_arguments()
        self.gather(
            clients, lambda number: ClientQuery(number, query.what, arguments), query.decode_answer, timeout_ms, done
        )

    def request(
        self, clients: Collection[Client], make: MakeRequest, timeout_ms: float, done: Callable[[], object]
    ) -> None:
        """Sends each client a message that it acknowledges, and calls `done` when all have."""
        self.gather(clients, make, bytes, timeout_ms, lambda replies: done())

    def gather(
        self,
        clients: Collection[Client],
        make: MakeRequest,
        decode: Callable[[bytes], A],
        timeout_ms: float,
        done: Callable[[list[Reply[A]]], object],
    ) -> None:
        """Sends each client any message that has a `ClientReply`."""
        replies: list[Reply[A]] = []

        def on_reply(client: Client, payload: bytes | None, error: str) -> None:
            replies.append(Reply(client.worker_id, client.pid, client.driver, payload, error, decode))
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
