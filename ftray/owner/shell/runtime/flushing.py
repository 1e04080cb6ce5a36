"""Writes the output that a driver or worker still has queued when it exits.

Role: shell. A send never blocks, so whatever a socket did not take at once would be lost with the process.

Rule: the time limit counts from the last progress. A reader that is only slow gets everything.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from math import inf
from typing import TYPE_CHECKING

from ftray.owner.shell.runtime.metrics import send_report
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.shell.runtime.waiting import Waiter, block

if TYPE_CHECKING:
    from ftray.base.wire.reactor import Link, Reactor

POLL_S = 0.005
PEER_STALL_MS = 1_000.0
"""How long an exit waits for another process or the GCS to read. The exit itself makes most of these messages obsolete,
and a successor sends the others again. Replies to tasks and calls are not among them: they wait without a limit."""
DRIVER_STALL_MS = 5_000.0
"""How long a driver's exit waits for its raylet to read. A worker cannot outlive its raylet, so it has no limit."""


def flush_links(
    reactor: Reactor, links: Callable[[], Iterable[Link]], poll: Callable[[], object], stall_ms: float
) -> None:
    """Calls `poll` until the open ones of `links()` have no queued output, or have written none for `stall_ms`."""
    least = inf
    deadline_ms = inf
    while True:
        with reactor.lock:
            reactor.flush_dirty()
            queued = sum(len(link.out) + sum(map(len, link.ahead)) for link in links() if link.handshake is None)
        now_ms = reactor.now_ms()
        if queued < least:
            least = queued
            deadline_ms = now_ms + stall_ms
        if not queued or now_ms >= deadline_ms:
            return
        poll()


def flush_before_exit(runtime: Runtime, raylet: Link | None) -> None:
    """Writes the last metrics, and what is queued for the raylet, other processes and the GCS. Not under the lock."""
    reactor = runtime.reactor

    def poll() -> None:
        block(reactor, Waiter(1), POLL_S)

    def raylet_link() -> list[Link]:
        return [] if raylet is None or raylet.closed else [raylet]

    with runtime.lock:
        send_report(raylet)
    flush_links(reactor, raylet_link, poll, DRIVER_STALL_MS if runtime.is_driver else inf)
    flush_links(reactor, reactor.links.values, poll, PEER_STALL_MS)
