"""Drains this node: the shell around `scheduling/draining.py`.

Role: shell, under the reactor's lock. The drain starts once the GCS has recorded it, so no new work arrives. It polls
the `Drainable` parts every `POLL_MS` and passes them the planner's effects, until the planner stops the node.

Rules
- Drivers and their jobs end with their node. A node that is told to stop does not wait for them.
- Watchers get the result before their connection closes.

Rejected: events instead of polling (there are a dozen kinds, and one missed event would keep the node alive).
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence, Set
from functools import partial
from typing import TYPE_CHECKING, Protocol

import msgspec
import trio

from ftray.base.wire.reactor import Link, Reactor
from ftray.gcs.state.tables import Result
from ftray.raylet.base.clients import Clients
from ftray.raylet.base.events import Event
from ftray.raylet.base.node_info import NodeStatus
from ftray.raylet.base.query_server import Query
from ftray.raylet.base.services import Services
from ftray.raylet.cluster.peers import Peer
from ftray.raylet.leasing.cluster_demand import ClusterDemand
from ftray.raylet.scheduling import draining as d

if TYPE_CHECKING:
    from ftray.base.wire.node_queries import GetDrainDeadline, StartDrain, WatchDrain
    from ftray.base.wire.query_answers import DrainState

log = logging.getLogger("ftray.raylet")

POLL_MS = 20.0
POLL_US_EACH = 5.0
"""Extra delay per object, since many objects make a poll slower."""
WATCH_MS = 1_000.0
"""The longest that a watcher waits for a reply."""
LAST_POLL_MS = 200.0
"""How long the exiting node waits for a just-answered watcher to poll again."""


class DrainProgress(msgspec.Struct):
    """The reply to watchers."""

    left: dict[str, int] = {}
    lost: dict[str, int] | None = None
    """Set at the end: counts of the items that were not moved in time."""
    reason: str = ""
    staying: list[str] = []
    """The actors and files that can't move, each with the reason."""
    not_moved: list[str] = []
    """Actors and tasks that were ended permanently at the deadline, and files that stay here, each with the reason."""


class Drainable(Protocol):
    """A part of the node whose contents must move before the node stops."""

    def remaining(self, here: d.NodeContents, ending_jobs: Set[bytes]) -> d.NodeContents:
        """`here` with this part's contents, except those of the jobs that end with the node."""

    def evict(self, effects: Sequence[d.Effect], here: d.NodeContents, progress: DrainProgress) -> None:
        """Runs those effects that concern this part. Called after each poll."""


class NodeControl(Protocol):
    """The process around the raylet."""

    def stop(self, reason: str) -> None: ...
    def declare_draining(self, reason: str, done: Callable[[Result], None]) -> None: ...
    def drain_obstacle(self) -> str:
        """Why this node cannot be drained at all, or ''."""


class NodeDrain:
    def __init__(
        self,
        reactor: Reactor,
        services: Services,
        status: NodeStatus,
        control: NodeControl,
        clients: Clients,
        demand: ClusterDemand,
        parts: list[Drainable],
    ) -> None:
        self._reactor = reactor
        self._services = services
        self._status = status
        self._control = control
        self._clients = clients
        self._demand = demand
        self.parts = parts
        self.on_started: Event[[]] = Event()
        self.progress = DrainProgress()
        self._planner: d.Drain | None = None
        self._wait_for_drivers = True
        self._watchers: dict[Link, Query[WatchDrain] | None] = {}
        """Watching CLI clients, each with its pending query, if any."""

    def is_needed(self) -> bool:
        """Whether stopping now would lose anything for processes that outlive this node."""
        return self._demand.has_staying_peer() and bool(self._contents(with_drivers=False).left())

    def begin(
        self,
        reason: str,
        tasks_ms: float,
        limit_ms: float,
        done: Callable[[str], None],
        wait_for_drivers: bool = True,
    ) -> None:
        """Drains the node within these times from now, and stops it. `done` gets an error, or '' once the drain runs.

        A running drain adopts the new deadlines.
        """
        now_ms = self._reactor.now_ms()

        def adopt_deadlines(planner: d.Drain) -> None:
            planner.tasks_ms = self._status.task_deadline_ms = now_ms + tasks_ms
            planner.limit_ms = now_ms + limit_ms
            self._wait_for_drivers = wait_for_drivers

        def on_declared(result: Result) -> None:
            if not result.ok:
                done(result.message or f"the GCS could not record the drain ({result.code})")
            elif self._planner is None:
                log.info("this node is draining: %s", reason)
                self._planner = d.Drain(now_ms, now_ms + tasks_ms)
                adopt_deadlines(self._planner)
                self._status.draining = True
                self.progress.reason = reason
                self.on_started.emit()
                self._services.start(self._run, self._planner, self._poll(self._planner))
                done("")
            else:
                self.begin(reason, tasks_ms, limit_ms, done, wait_for_drivers)

        if self._planner is not None:
            adopt_deadlines(self._planner)
            done("")
        elif not self._demand.has_staying_peer():
            done("there is no other node that could take over this node's work")
        elif obstacle := self._control.drain_obstacle():
            done(obstacle)
        else:
            self._control.declare_draining(reason, on_declared)

    def _contents(self, with_drivers: bool) -> d.NodeContents:
        jobs = [client.job_id for client in self._clients.by_id.values() if client.driver]
        here = d.NodeContents(drivers=len(jobs) if with_drivers else 0)
        ending_jobs = set(() if with_drivers else jobs)
        for part in self.parts:
            here = part.remaining(here, ending_jobs)
        return here

    async def _run(self, planner: d.Drain, pause_ms: float) -> None:
        while not planner.finished:
            await trio.sleep(pause_ms / 1000.0)
            if self._status.stopping:
                return
            with self._services.locked():
                pause_ms = self._poll(planner)

    def _poll(self, planner: d.Drain) -> float:
        """Returns the time until the next poll, in ms."""
        progress = self.progress
        here = self._contents(self._wait_for_drivers)
        before = progress.left, progress.staying
        effects = planner.plan(here, self._demand.view.staying(), self._reactor.now_ms())
        for part in self.parts:
            part.evict(effects, here, progress)
        for effect in effects:
            if isinstance(effect, d.Finish):
                self._finish(effect.lost)
        progress.left = here.left()
        if (progress.left, progress.staying) != before:
            self._reply_to_watchers()
        return POLL_MS + len(here.objects) * POLL_US_EACH / 1000.0

    def _finish(self, lost: dict[str, int]) -> None:
        self.progress.lost = lost
        delay_ms = LAST_POLL_MS if None in self._watchers.values() else 0
        if lost:
            log.warning("the drain ran out of time for %s", ", ".join(f"{n} {kind}" for kind, n in lost.items()))
        self._reply_to_watchers()
        self._reactor.call_later(delay_ms, partial(self._control.stop, f"drained: {self.progress.reason}"))

    def on_object_refused(self, object_id: bytes) -> None:
        if self._planner is not None:
            self._planner.on_send_failed(object_id)

    def on_disconnected(self, peer: Peer) -> None:
        if self._planner is not None:
            self._planner.unanswered(peer.node_id)

    # --- the CLI -----------------------------------------------------------------------------------------------------

    def on_drain_query(self, query: Query[StartDrain]) -> None:
        asked = query.arguments
        again = self._status.draining
        if not again:
            self._status.only_lossless = asked.only_lossless

        def done(error: str) -> None:
            if error:
                query.fail(error)
            else:
                self._watchers[query.link] = None
                query.reply({**self._snapshot(), "again": again})

        self.begin(asked.reason, asked.deadline_s * 1000.0, float("inf"), done)

    def on_deadline_query(self, query: Query[GetDrainDeadline]) -> None:
        left_ms = self._status.task_deadline_ms - self._reactor.now_ms()
        reason = (self.progress.reason or "by request") if self._status.draining else ""
        query.reply({"left_ms": None if left_ms == float("inf") else left_ms, "reason": reason})

    def on_watch_query(self, query: Query[WatchDrain]) -> None:
        if not self._status.draining:
            raise ValueError("this node is not being drained")
        self._watchers[query.link] = query
        if self.progress.lost is not None:
            self._reply_to_watchers()
        else:
            self._reactor.call_later(WATCH_MS, partial(self._on_watch_timeout, query))

    def _on_watch_timeout(self, query: Query[WatchDrain]) -> None:
        if self._watchers.get(query.link) is query:
            self._reply_to_watchers()

    def on_watcher_gone(self, link: Link) -> None:
        self._watchers.pop(link, None)

    def _snapshot(self) -> DrainState:
        progress = self.progress
        return {
            "left": progress.left,
            "lost": progress.lost,
            "reason": progress.reason,
            "staying": progress.staying,
            "not_moved": progress.not_moved,
        }

    def _reply_to_watchers(self) -> None:
        for link, query in self._watchers.items():
            if query is not None:
                self._watchers[link] = None
                query.reply(self._snapshot())
