"""Passes requests to collect garbage to all processes of the cluster (`owner/shell/submission/garbage.py`).

Role: shell, under the reactor's lock. A request comes from a client whose work waits for resources, or from this node's
store. The node tells its clients, and writes and deletes a key in the GCS that all nodes watch.

Rules: a node passes on at most one request of each kind in `PAUSE_MS`, and writes no key that soon after another
node has. So the cluster's rate hardly grows with the number of processes that wait. A store that stays stuck asks less
and less often. One that can spill does not ask.

Rejected: a message to each node (large clusters link their nodes only on demand).
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf

from ftray.base.backoff import Backoff
from ftray.base.wire.messages import CollectGarbage
from ftray.base.wire.reactor import Alarm, Reactor
from ftray.gcs.client import GcsClient
from ftray.gcs.state.commands import KvDelete, KvPut
from ftray.gcs.state.namespaces import GARBAGE_REQUESTS
from ftray.gcs.state.tables import Change, Table, kv_key
from ftray.raylet.base.clients import Client, Clients

PAUSE_MS = 1_000.0
STUCK_MS = 200.0
"""A creation may be stuck for so long while clients release their unused pins."""
STORE_PAUSE_MS = Backoff(PAUSE_MS, 4_000.0)
"""The longest is well below the default of `store_room_wait_ms`."""


class _Requests:
    """The requests of one kind."""

    def __init__(self, reactor: Reactor, gcs: GcsClient, clients: Clients, space: bool) -> None:
        self._reactor = reactor
        self._gcs = gcs
        self._clients = clients
        self._space = space
        self._key = b"space" if space else b"resources"
        self._told_ms = self._heard_ms = -inf
        self._publishes = self._writing = False
        self._timer = Alarm(reactor, self._tell)
        gcs.watch((Table.KV,), (kv_key(GARBAGE_REQUESTS, self._key),), self._on_change)

    def add(self) -> None:
        now_ms = self._reactor.now_ms()
        self._publishes = now_ms >= self._heard_ms + PAUSE_MS
        self._timer.set(max(0.0, self._told_ms + PAUSE_MS - now_ms))

    def _on_change(self, change: Change) -> None:
        if change.record is not None and not self._writing:
            self._heard_ms = self._reactor.now_ms()
            self.add()

    def _tell(self) -> None:
        self._told_ms = self._reactor.now_ms()
        for client in self._clients.by_id.values():
            client.link.send(CollectGarbage(self._space))
        if self._publishes and not self._writing and self._gcs.connected:
            self._writing = True
            self._gcs.command(KvPut(GARBAGE_REQUESTS, self._key, b""), lambda result: None)
            self._gcs.command(KvDelete(GARBAGE_REQUESTS, self._key), self._on_written)

    def _on_written(self, result: object) -> None:
        self._writing = False


class GarbageRequests:
    def __init__(self, reactor: Reactor, gcs: GcsClient, clients: Clients, runs_tasks: Callable[[], bool]) -> None:
        self._reactor = reactor
        self._runs_tasks = runs_tasks
        self._resources, self._space = (_Requests(reactor, gcs, clients, space) for space in (False, True))
        self._store_asked_ms = -inf
        self._store_pause_ms = 0.0

    def on_request(self, client: Client, message: CollectGarbage) -> None:
        if not (message.only_if_idle and self._runs_tasks()):
            (self._space if message.space else self._resources).add()

    def on_store_stuck(self, since_ms: float) -> None:
        now_ms = self._reactor.now_ms()
        continues = since_ms < self._store_asked_ms
        if now_ms >= (self._store_asked_ms + self._store_pause_ms if continues else since_ms + STUCK_MS):
            self._store_pause_ms = STORE_PAUSE_MS.after(self._store_pause_ms if continues else 0.0)
            self._store_asked_ms = now_ms
            self._space.add()
