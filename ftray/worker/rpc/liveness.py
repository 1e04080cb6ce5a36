"""Connections to other drivers and workers, retried until the peer dies, and death notifications.

Role: shell around `ownership/failure_detector.py`, which decides. All outgoing links to other processes are dialled
here. A failed dial is retried while the peer lives, and its messages stay queued. A component that loses an open link
calls `lost`. If the peer is dead, `Peers.died` handles owned and borrowed objects, and links still dialling are closed.

All under the core's lock.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING

from ftray import system
from ftray.ownership.failure_detector import AskNode, AskService, Died, Lives, TryAgain, Word, pause_ms
from ftray.wire.messages import AskLife, LifeKnown
from ftray.wire.process_endpoints import place_of
from ftray.wire.reactor import Handler, Link
from ftray.worker.rpc.node_losses import log_summary

if TYPE_CHECKING:
    from ftray.worker.core import Core

log = logging.getLogger("ftray.worker")

SILENT_MS = 1_000.0
"""A peer that stays silent this long on a connection it has not refused is suspected dead."""


NOBODY: Mapping[bytes, str] = {}


class _Dial:
    """A link that is not open yet."""

    __slots__ = ("by_node", "endpoint", "link", "on_open", "tries", "worker_id")

    def __init__(self, worker_id: bytes, endpoint: str, on_open: Callable[[Link], None] | None) -> None:
        self.on_open = on_open
        self.worker_id = worker_id
        self.endpoint = endpoint
        self.by_node = False
        """Connect through its node: its socket file exists but is unreachable."""
        self.tries = 0
        self.link: Link | None = None


class Liveness:
    """Dials peers, tracks suspected deaths, and reports confirmed ones."""

    def __init__(self, core: Core) -> None:
        self.core = core
        self.lives = Lives()
        self.dead = self.lives.dead
        """Processes known to be dead, and why."""
        self._dials: dict[bytes, list[_Dial]] = {}
        self._heirs: dict[bytes, str] = {}
        """The endpoints of successors, by the id of the process they replace."""
        self._waiting: dict[bytes, list[Callable[[], None]]] = {}
        """Reconnect callbacks, run once a process is known to be alive."""

    # --- connections -------------------------------------------------------------------------------------------------

    def dial(
        self, worker_id: bytes, endpoint: str, role: int, handler: Handler,
        on_open: Callable[[Link], None] | None = None,
    ) -> Link:  # fmt: skip
        """A link to a process, which may take long to open. If the process dies first, the link closes without a
        handshake, and nothing was sent. Raises ValueError for an invalid endpoint."""
        dial = _Dial(worker_id, endpoint, on_open)
        where, process = self._route(dial)
        dial.link = link = self.core.runtime.reactor.dial(where, role, handler, partial(self._failed, dial), process)
        link.on_open = partial(self._opened, dial)
        self._dials.setdefault(worker_id, []).append(dial)
        self.core.runtime.reactor.call_later(SILENT_MS, partial(self._silent, dial))
        return link

    def _route(self, dial: _Dial) -> tuple[str, bytes]:
        """The address to dial and, if that is a node, the target process. A process whose socket exists is on this
        machine, possibly in another node."""
        place = place_of(self._heirs.get(dial.worker_id, dial.endpoint))
        if not place.address or place.node_id == self.core.runtime.node_id:
            return place.socket, b""
        if not dial.by_node and system.exists(place.socket.removeprefix("unix:")):
            return place.socket, b""
        return place.address, dial.worker_id

    def _opened(self, dial: _Dial, link: Link) -> None:
        self._forget(dial)
        self.lives.found(dial.worker_id)
        self.core.gcs.forget_death(dial.worker_id)
        if dial.on_open is not None:
            dial.on_open(link)
        if self.lives.effects:
            self._act()

    def _forget(self, dial: _Dial) -> None:
        dials = self._dials.get(dial.worker_id)
        if dials is not None and dial in dials:
            dials.remove(dial)
            if not dials:
                del self._dials[dial.worker_id]

    def _failed(self, dial: _Dial, link: Link, reason: str, refused: bool) -> None:
        place = place_of(self._heirs.get(dial.worker_id, dial.endpoint))
        if refused and not link.process and place.address and place.node_id != self.core.runtime.node_id:
            dial.by_node = True  # the socket file may be stale, or shared by several machines
            self._again(dial, link)
            return
        dial.tries += 1
        self.lives.lost(dial.worker_id, dial.endpoint, reason, refused)
        pause = 0.0 if dial.worker_id in self.dead else pause_ms(dial.tries)
        self.core.runtime.reactor.call_later(pause, partial(self._again, dial, link))
        self._act()

    def _again(self, dial: _Dial, link: Link) -> None:
        why = self.dead.get(dial.worker_id)
        if link.closed:
            self._forget(dial)  # no longer needed
        elif why is not None:
            self.core.runtime.reactor.drop(link, why)
        else:
            self.core.runtime.reactor.dial_again(link, *self._route(dial))

    def _silent(self, dial: _Dial) -> None:
        if dial.link is None or dial.link.closed:
            self._forget(dial)
        elif dial in self._dials.get(dial.worker_id, ()):
            self.lives.lost(dial.worker_id, dial.endpoint, "it does not answer")
            self._act()

    def lost(
        self, worker_id: bytes, endpoint: str, why: str, node_id: bytes = b"", again: Callable[[], None] | None = None
    ) -> None:
        """Reports a broken connection to or from a process. Calls `again` once the process is found alive, or at least
        not known to be dead."""
        if worker_id in self.dead or self.core.runtime.closed:
            return
        if again is not None:
            self._waiting.setdefault(worker_id, []).append(again)
        self.lives.lost(worker_id, endpoint, why, node_id=node_id)
        self._act()

    def node_gone(self, node_id: bytes, why: str, heirs: Mapping[bytes, str] = NOBODY, routine: bool = False) -> None:
        """The GCS has declared a node dead, and so all its processes, whatever their connections show: those of a
        vanished machine never close."""
        core = self.core
        there = {line.worker_id for line in core.peers.outgoing.values() if place_of(line.endpoint).node_id == node_id}
        there |= {worker_id for worker_id, link in core.peers.incoming.items() if link.peer.node_id == node_id}
        there |= {
            worker_id
            for worker_id, dials in self._dials.items()
            if any(place_of(dial.endpoint).node_id == node_id for dial in dials)
        }
        there |= self.lives.doubted(lambda endpoint: place_of(endpoint).node_id == node_id)
        objects = core.recovery.on_node_dead(node_id, why)
        core.submitter.node_gone(node_id, why)
        lost = core.submitter.interrupted.pop(node_id, 0), objects, core.actors.node_gone(node_id, why)
        log_summary(node_id, why, *lost, warn=core.runtime.is_driver and (any(lost) or not routine))
        if core.executor is not None:
            core.executor.node_gone(node_id, why)
        self._heirs.update(heirs)
        at = {worker_id: place_of(endpoint).node_id for worker_id, endpoint in self._heirs.items()}
        there |= at.keys()
        for worker_id in sorted(x for x in there if at.get(x, node_id) == node_id):
            self.lives.service_says(worker_id, why)
        for worker_id, endpoint in heirs.items():
            self.lives.moved(worker_id, endpoint)
        self._act()
        core.runtime.flush()

    # --- verdicts ----------------------------------------------------------------------------------------------------

    def from_raylet(self, message: LifeKnown) -> None:
        """Handles this node's report about a process."""
        if message.endpoint:
            self._heirs[message.worker_id] = message.endpoint
        self.lives.node_says(message.worker_id, Word(message.word), message.why)
        self._act()

    def _act(self) -> None:
        core = self.core
        while self.lives.effects:
            for effect in self.lives.take_effects():
                match effect:
                    case AskNode(worker_id, endpoint):
                        core.raylet.send(AskLife(worker_id, endpoint))
                    case AskService(worker_id, node_id):
                        core.gcs.watch_death(worker_id, node_id, partial(self._service_says, worker_id))
                    case TryAgain(worker_id):
                        self._connect_anew(worker_id)
                    case Died():
                        self._died(effect)
        if core.runtime.reactor.dirty:
            core.runtime.reactor.flush_dirty()

    def _service_says(self, worker_id: bytes, why: str) -> None:
        self.lives.service_says(worker_id, why)
        self._act()

    def _connect_anew(self, worker_id: bytes) -> None:
        """Reconnects after a pause: its node may be about to see it exit."""
        for again in self._waiting.pop(worker_id, ()):
            self.core.runtime.reactor.call_later(pause_ms(1), partial(self._if_alive, worker_id, again))

    def _if_alive(self, worker_id: bytes, again: Callable[[], None]) -> None:
        if worker_id not in self.dead and not self.core.runtime.closed:
            again()

    def _died(self, death: Died) -> None:
        core, worker_id = self.core, death.worker_id
        self._waiting.pop(worker_id, None)
        self._heirs.pop(worker_id, None)
        core.gcs.forget_death(worker_id)
        for dial in self._dials.pop(worker_id, ()):
            if dial.link is not None:
                core.runtime.reactor.drop(dial.link, death.why)
        core.peers.died(worker_id, death.endpoint, death.why)
        core.runtime.run_effects()
