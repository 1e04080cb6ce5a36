"""Has what is over give back what it held, before somebody is told what is free.

Role: shell, under the reactor's lock. Owners keep an idle worker for a moment, in case another task comes; workers that
are being ended hold their resources until they are gone. Neither is in use, as people see it: who has got the result of
a task counts its CPU as free.

Rules: the answers of owners come on the links on which they return leases, so behind those. Nobody is waited for
without end: the interpreter of an owner may be busy, and an actor may have calls to finish.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from ftray.wire.reactor import Reactor

if TYPE_CHECKING:
    from ftray.raylet.raylet import Raylet

OWNERS_WAIT_MS = 200.0
LOOK_AGAIN_MS = 2.0


def settle(raylet: Raylet, asker: bytes, ends_wait_ms: float, done: Callable[[], None]) -> None:
    """Calls `done` when that has happened. `asker` is the client who wants to know, if it is one: all that it has said
    before is handled first."""
    owners = {lease.client_id for lease in raylet.leases.given.values()} | {asker}
    clients = [client for owner in sorted(owners) if (client := raylet.clients.by_id.get(owner)) is not None]
    reactor: Reactor = raylet.reactor
    deadline_ms = reactor.now_ms() + OWNERS_WAIT_MS + ends_wait_ms

    def look() -> None:
        if _somebody_ends(raylet) and reactor.now_ms() < deadline_ms:
            reactor.call_later(LOOK_AGAIN_MS, look)
        else:
            done()

    raylet.asking.ask(clients, "settle", {}, OWNERS_WAIT_MS, lambda said: look())


def _somebody_ends(raylet: Raylet) -> bool:
    """Whether a worker that holds resources is being ended, or is on its way to an owner who will give it back."""
    if any(actor.stopping for actor in raylet.actors.hosted.values()):
        return True
    if any(row.held > row.want and row.token is None for row in raylet.leases.scheduler.demands()):
        return True
    for process in raylet.processes.by_id.values():
        if process.kill_reason:
            client = raylet.clients.by_id.get(process.worker_id)
            if client is not None and client.lease_id:
                return True
    return False
