"""Connections to other drivers and workers, retried until the peer dies, and death notifications.

Role: shell around `base/wire/failure_detector.py`, which decides. All outgoing links to other processes are
dialled here. A failed dial is retried while the peer lives, and its messages stay queued. A component that loses an
open link calls `lost`. If the peer is dead, links still dialling are closed.

All under the runtime's lock.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from functools import partial

from ftray.base import system
from ftray.base.wire.failure_detector import (
    Died,
    FailureDetector,
    ProcessStatus,
    QueryNode,
    RetryConnection,
    WatchGcs,
    pause_ms,
)
from ftray.base.wire.handshake import ROLE_TASK
from ftray.base.wire.messages import CheckLiveness, LivenessReply
from ftray.base.wire.process_endpoints import ProcessEndpoint, parse_process_endpoint
from ftray.base.wire.reactor import Handler, Link
from ftray.owner.shell.rpc.gcs_access import GcsAccess
from ftray.owner.shell.rpc.raylet_client import RayletClient
from ftray.owner.shell.runtime.state import Runtime

log = logging.getLogger("ftray.worker")

SILENT_MS = 1_000.0
"""A peer that stays silent this long on a connection it has not refused is suspected dead."""
GENERATIONS_MAX = 10_000


class _Dial:
    """A link that is not open yet."""

    __slots__ = ("by_node", "endpoint", "link", "on_open", "role", "tries", "worker_id")

    def __init__(self, worker_id: bytes, endpoint: str, role: int, on_open: Callable[[Link], None] | None) -> None:
        self.role = role
        self.on_open = on_open
        self.worker_id = worker_id
        self.endpoint = endpoint
        self.by_node = False
        """Connect through its node: its socket file exists but is unreachable."""
        self.tries = 0
        self.link: Link


class Liveness:
    """Dials peers, tracks suspected deaths, and reports confirmed ones to `on_death(worker_id, endpoint, why)`."""

    def __init__(
        self, runtime: Runtime, raylet: RayletClient, gcs: GcsAccess, on_death: Callable[[bytes, str, str], None]
    ) -> None:
        self._runtime = runtime
        self._raylet = raylet
        self._gcs = gcs
        self._on_death = on_death
        self.detector = FailureDetector()
        self.dead = self.detector.dead
        """Processes known to be dead, and why."""
        self._dials: dict[bytes, list[_Dial]] = {}
        self._successors: dict[bytes, str] = {}
        """The endpoints of successors, by the id of the process they replace."""
        self.generations: dict[bytes, int] = {}
        """The generations of the successors of crashed processes."""
        self._waiting: dict[bytes, list[Callable[[], None]]] = {}
        """Reconnect callbacks, run once a process is known to be alive."""
        raylet.router.register(LivenessReply, self.on_raylet_report)

    # --- connections -------------------------------------------------------------------------------------------------

    def dial(
        self,
        worker_id: bytes,
        endpoint: str,
        role: int,
        handler: Handler,
        on_open: Callable[[Link], None] | None = None,
    ) -> Link:
        """A link to a process, which may take long to open. If the process dies first, the link closes without a
        handshake, and nothing was sent."""
        dial = _Dial(worker_id, endpoint, role, on_open)
        where, process = self._route(dial)
        dial.link = link = self._runtime.reactor.dial(where, role, handler, partial(self._failed, dial), process)
        link.on_open = partial(self._opened, dial)
        self._dials.setdefault(worker_id, []).append(dial)
        self._runtime.reactor.call_later(SILENT_MS, partial(self._silent, dial))
        return link

    def _place(self, dial: _Dial) -> ProcessEndpoint:
        """A successor runs no tasks."""
        moved = self._successors.get(dial.worker_id) if dial.role != ROLE_TASK else None
        return parse_process_endpoint(moved or dial.endpoint)

    def _route(self, dial: _Dial) -> tuple[str, bytes]:
        """The address to dial and, if that is a node, the target process. A process whose socket exists is on this
        machine, possibly in another node."""
        place = self._place(dial)
        if not place.address or place.node_id == self._runtime.node_id:
            return place.socket, b""
        if not dial.by_node and system.exists(place.socket.removeprefix("unix:")):
            return place.socket, b""
        return place.address, dial.worker_id

    def _opened(self, dial: _Dial, link: Link) -> None:
        self._forget(dial)
        self.detector.found(dial.worker_id)
        self._gcs.forget_death(dial.worker_id)
        if dial.on_open is not None:
            dial.on_open(link)
        if self.detector.effects:
            self._run_effects()

    def _forget(self, dial: _Dial) -> None:
        dials = self._dials.get(dial.worker_id)
        if dials is not None and dial in dials:
            dials.remove(dial)
            if not dials:
                del self._dials[dial.worker_id]

    def _failed(self, dial: _Dial, link: Link, reason: str, refused: bool) -> None:
        place = self._place(dial)
        if refused and not link.process and place.address and place.node_id != self._runtime.node_id:
            dial.by_node = True  # the socket file may be stale, or shared by several machines
            self._redial(dial, link)
            return
        dial.tries += 1
        self.detector.lost(dial.worker_id, dial.endpoint, reason, refused)
        pause = 0.0 if dial.worker_id in self.dead else pause_ms(dial.tries)
        self._runtime.reactor.call_later(pause, partial(self._redial, dial, link))
        self._run_effects()

    def _redial(self, dial: _Dial, link: Link) -> None:
        why = self.dead.get(dial.worker_id)
        if dial.role == ROLE_TASK and dial.worker_id in self.generations:
            why = why or "its process has ended"
        if link.closed:
            self._forget(dial)  # no longer needed
        elif why is not None:
            self._runtime.reactor.drop(link, why)
        else:
            self._runtime.reactor.dial_again(link, *self._route(dial))

    def _silent(self, dial: _Dial) -> None:
        if dial.link.closed:
            self._forget(dial)
        elif dial in self._dials.get(dial.worker_id, ()):
            self.detector.lost(dial.worker_id, dial.endpoint, "it does not answer")
            self._run_effects()

    def lost(
        self, worker_id: bytes, endpoint: str, why: str, node_id: bytes = b"", again: Callable[[], None] | None = None
    ) -> None:
        """Reports a broken connection to or from a process. Calls `again` once the process is found alive, or at least
        not known to be dead."""
        if worker_id in self.dead or self._runtime.closed:
            return
        if again is not None:
            self._waiting.setdefault(worker_id, []).append(again)
        self.detector.lost(worker_id, endpoint, why, node_id=node_id)
        self._run_effects()

    def processes_on(self, node_id: bytes) -> set[bytes]:
        """The processes of a node that are being dialled or are suspected dead."""
        dialled = {
            worker_id
            for worker_id, dials in self._dials.items()
            if any(parse_process_endpoint(dial.endpoint).node_id == node_id for dial in dials)
        }
        return dialled | self.detector.suspected(lambda endpoint: parse_process_endpoint(endpoint).node_id == node_id)

    def on_node_dead(self, node_id: bytes, why: str, processes: set[bytes], successors: Mapping[bytes, str]) -> None:
        """Declares the `processes` of a dead node dead, except those with a successor elsewhere. Their connections
        prove nothing: those of a vanished machine never close."""
        self._successors.update(successors)
        at = {worker_id: parse_process_endpoint(endpoint).node_id for worker_id, endpoint in self._successors.items()}
        for worker_id in sorted(x for x in processes | at.keys() if at.get(x, node_id) == node_id):
            self.detector.on_gcs_death(worker_id, why)
        for worker_id, endpoint in successors.items():
            self._follow(worker_id, endpoint)
        self._run_effects()

    def on_successor(self, worker_id: bytes, endpoint: str, generation: int) -> bool:
        """A crashed process has a successor. Returns whether that is news, and of use."""
        if worker_id in self.dead or self.generations.get(worker_id, 0) >= generation:
            return False
        self.generations[worker_id] = generation
        self._follow(worker_id, endpoint)
        if len(self.generations) > GENERATIONS_MAX:
            self._successors.pop(oldest := next(iter(self.generations)), None)
            del self.generations[oldest]
        self._run_effects()
        return True

    def _follow(self, worker_id: bytes, endpoint: str) -> None:
        """A dial to the old endpoint may never fail: a stopped machine accepts connections, and answers nothing."""
        self._successors[worker_id] = endpoint
        self.detector.moved(worker_id, endpoint)
        for dial in self._dials.get(worker_id, ()):
            if dial.role != ROLE_TASK:
                self._runtime.reactor.redirect(dial.link, *self._route(dial))

    # --- verdicts ----------------------------------------------------------------------------------------------------

    def on_raylet_report(self, message: LivenessReply) -> None:
        """Handles this node's report about a process. Only the node where that runs reports its death, so the query
        follows it to its successor."""
        if message.endpoint:
            self._follow(message.worker_id, message.endpoint)
        word = ProcessStatus(message.state)
        self.detector.on_node_status(message.worker_id, word, message.why, is_running=bool(message.endpoint))
        self._run_effects()

    def _run_effects(self) -> None:
        runtime = self._runtime
        while self.detector.effects:
            for effect in self.detector.take_effects():
                match effect:
                    case QueryNode(worker_id, endpoint):
                        self._raylet.send(CheckLiveness(worker_id, endpoint))
                    case WatchGcs(worker_id, node_id):
                        self._gcs.watch_death(worker_id, node_id, partial(self._on_gcs_death, worker_id))
                    case RetryConnection(worker_id):
                        self._schedule_reconnects(worker_id)
                    case Died():
                        self._died(effect)
        if runtime.reactor.dirty:
            runtime.reactor.flush_dirty()

    def _on_gcs_death(self, worker_id: bytes, why: str) -> None:
        self.detector.on_gcs_death(worker_id, why)
        self._run_effects()

    def _schedule_reconnects(self, worker_id: bytes) -> None:
        """Reconnects after a pause: its node may be about to see it exit."""
        for again in self._waiting.pop(worker_id, ()):
            self._runtime.reactor.call_later(pause_ms(1), partial(self._if_alive, worker_id, again))

    def _if_alive(self, worker_id: bytes, again: Callable[[], None]) -> None:
        if worker_id not in self.dead and not self._runtime.closed:
            again()

    def _died(self, death: Died) -> None:
        runtime = self._runtime
        worker_id = death.worker_id
        self._waiting.pop(worker_id, None)
        self._successors.pop(worker_id, None)
        self.generations.pop(worker_id, None)
        self._gcs.forget_death(worker_id)
        for dial in self._dials.pop(worker_id, ()):
            runtime.reactor.drop(dial.link, death.why)
        self._on_death(worker_id, death.endpoint, death.why)
        runtime.run_effects()
