"""Reclaims resources from finished work before reporting available resources.

Role: shell, under the reactor's lock. Owners keep an idle worker briefly for a next task, and exiting workers hold
their resources until they are gone. Users count neither as in use: with a task's result, they expect its CPU to be
free.

Rules: owners reply on the links on which they return leases, so the replies come after the returns. All waits are
bounded: an owner's interpreter may be busy, and an actor may have calls to finish.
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
    """Calls `done` once the resources are reclaimed. `asker` is the querying client, if any; its earlier messages are
    handled first."""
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
    """Whether a worker with resources is exiting, or is being granted to an owner that will return it."""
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
