"""Reclaims resources from finished work before reporting available resources.

Role: shell, under the reactor's lock. Owners keep an idle worker briefly for a next task, and exiting workers hold
their resources until they are gone. Users count neither as in use: with a task's result, they expect its CPU to be
free.

Rules: owners reply on the links on which they return leases, so the replies come after the returns. All waits are
bounded: an owner's interpreter may be busy, and an actor may have calls to finish.
"""

from __future__ import annotations

from collections.abc import Callable

from ftray.base.wire.process_queries import ReleaseIdleLeases
from ftray.base.wire.reactor import Reactor
from ftray.raylet.base.clients import Clients
from ftray.raylet.base.worker_queries import WorkerQueries
from ftray.raylet.leasing.actors import Actors
from ftray.raylet.leasing.leases import Leases
from ftray.raylet.workers.processes import Processes

OWNERS_WAIT_MS = 200.0
POLL_MS = 2.0


class Reclaimer:
    def __init__(
        self,
        reactor: Reactor,
        clients: Clients,
        processes: Processes,
        leases: Leases,
        actors: Actors,
        queries: WorkerQueries,
    ) -> None:
        self._reactor = reactor
        self._clients = clients
        self._processes = processes
        self._leases = leases
        self._actors = actors
        self._queries = queries

    def reclaim(self, requester: bytes, exit_wait_ms: float, done: Callable[[], None]) -> None:
        """Calls `done` once the resources are reclaimed. Earlier messages of the client `requester` come first."""
        owners = {lease.client_id for lease in self._leases.by_id.values()} | {requester}
        clients = [client for owner in sorted(owners) if (client := self._clients.by_id.get(owner)) is not None]
        deadline_ms = self._reactor.now_ms() + OWNERS_WAIT_MS + exit_wait_ms

        def poll() -> None:
            if self._is_releasing() and self._reactor.now_ms() < deadline_ms:
                self._reactor.call_later(POLL_MS, poll)
            else:
                done()

        self._queries.ask(clients, ReleaseIdleLeases(), OWNERS_WAIT_MS, lambda replies: poll())

    def _is_releasing(self) -> bool:
        """Whether a worker with resources is exiting, or is being granted to an owner that will return it."""
        killed = (self._clients.by_id.get(x) for x, process in self._processes.by_id.items() if process.kill_reason)
        return (
            any(actor.stopping for actor in self._actors.hosted.values())
            or any(row.held > row.want and row.token is None for row in self._leases.scheduler.demands())
            or any(client is not None and client.lease_id for client in killed)
        )
