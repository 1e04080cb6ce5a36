"""Sends queries to this node's drivers and workers.

Role: shell, under the reactor's lock. A query goes to many processes at once. It completes when all have replied or
exited, or at the timeout; the result names those that did not reply.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from functools import partial
from typing import Any, NamedTuple

from ftray.base.wire.gather import Cancel, gather
from ftray.base.wire.messages import ClientQuery, ClientReply
from ftray.base.wire.pending import MakeRequest, PendingRequests
from ftray.base.wire.queries import ProcessQuery
from ftray.base.wire.reactor import Reactor
from ftray.base.wire.router import Router
from ftray.raylet.base.clients import Client

BUSY = "it does not answer: its interpreter is busy, or it is stopped"


class Reply[A](NamedTuple):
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

    def ask[A](
        self,
        clients: Collection[Client],
        query: ProcessQuery[A],
        timeout_ms: float,
        done: Callable[[list[Reply[A]]], object],
    ) -> None:
        """Sends each client a query, and calls `done` once with their replies, unordered."""
        self.ask_each(dict.fromkeys(clients, query), timeout_ms, done)

    def ask_each[A](
        self, queries: Mapping[Client, ProcessQuery[A]], timeout_ms: float, done: Callable[[list[Reply[A]]], object]
    ) -> None:
        """Like `ask`, with a query of its own for each client."""
        requests = {
            client: (partial(ClientQuery, what=query.what, arguments=query.wire_arguments()), query.decode_answer)
            for client, query in queries.items()
        }
        self._gather(requests, timeout_ms, done)

    def request[A](
        self,
        clients: Collection[Client],
        make: MakeRequest,
        decode: Callable[[bytes], A],
        timeout_ms: float,
        done: Callable[[list[Reply[A]]], object],
    ) -> None:
        """Like `ask`, for any message that has a `ClientReply`."""
        self._gather(dict.fromkeys(clients, (make, decode)), timeout_ms, done)

    def _gather[A](
        self,
        requests: Mapping[Client, tuple[MakeRequest, Callable[[bytes], A]]],
        timeout_ms: float,
        done: Callable[[list[Reply[A]]], object],
    ) -> None:
        def send(client: Client, on_answer: Callable[[tuple[bytes | None, str]], None]) -> Cancel:
            number = self._pending.add(client, lambda payload, error: on_answer((payload, error)))
            client.link.send(requests[client][0](number))
            return partial(self._pending.cancel, number)

        def finish(answers: dict[Client, tuple[bytes | None, str]]) -> None:
            answers |= {client: (None, BUSY) for client in requests if client not in answers}
            done([Reply(x.worker_id, x.pid, x.driver, *answer, requests[x][1]) for x, answer in answers.items()])

        gather(self._reactor, {client: partial(send, client) for client in requests}, timeout_ms, finish)

    def _on_reply(self, client: Client, message: ClientReply, payload: bytes) -> None:
        self._pending.answer(client, message.request, None if message.error else payload, message.error)

    def on_client_gone(self, client: Client) -> None:
        self._pending.fail(client, None, "it has ended")
