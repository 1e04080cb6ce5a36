"""Decides when a node stops, and takes it out of its cluster.

Role: shell. Signals and the lifeline are tasks that record a reason in `ExitState`. The node's main task waits for
that, then runs `Shutdown.run` while the reactor is still driven.

Rules: SIGINT stops the node at once. SIGTERM first drains what drivers on other nodes need; a second one stops it at
once, unless it is a duplicate: a supervisor may signal both this process and a parent that forwards the signal. A
driver's private node also drains when its program ends. A node of `ftray slurm run` outlasts SIGTERM.
"""

from __future__ import annotations

import contextlib
import logging
import signal
from collections.abc import AsyncIterator, Callable

import trio

from ftray.base import system
from ftray.base.wire.reactor import Reactor
from ftray.base.wire.termination import SIGTERM_SPREAD_S
from ftray.gcs.state.commands import DeathCauseRecord
from ftray.gcs.state.tables import Result
from ftray.raylet.base.node_info import NodeInfo, NodeStatus
from ftray.raylet.base.services import Services
from ftray.raylet.cluster.client_server import ClientServer
from ftray.raylet.cluster.membership import Membership
from ftray.raylet.drain.draining import NodeDrain
from ftray.raylet.gcs_host import GcsHost, is_sole_head
from ftray.raylet.runtime_envs.job_folders import JobFolders
from ftray.raylet.session.spec import NodeSpec
from ftray.raylet.workers.fork_messages import Terminating
from ftray.raylet.workers.processes import Processes

log = logging.getLogger("ftray.raylet")

STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)
LEAVE_TIMEOUT_MS = 100.0
DRIVER_LEAVE_TIMEOUT_MS = 2_000.0
"""A driver's private node may be far from the heads, and would count as failed if they missed its exit."""
DRIVER_EXIT_MS = 1_000.0
GRACE_MS = 300
"""How long workers may take to exit by themselves when the node stops."""
TASKS_SHARE = 0.5
"""The fraction of a stopping node's drain time that running tasks may use."""


class ExitState:
    """Why and how the node process ends."""

    def __init__(self, membership: Membership) -> None:
        self._membership = membership
        self.code = 0
        self.reason = ""
        """Why the node stops; empty while it runs."""
        self.failure = ""
        """Why the node cannot be a member of its cluster."""

    def stop(self, reason: str) -> None:
        """Asks the main task to stop the node. Idempotent."""
        if not self.reason:
            self.reason = reason
            self._membership.stop()
            log.info("stopping: %s", reason)


class Shutdown:
    """The last phase of a node's life, and the tasks that start it."""

    def __init__(
        self,
        reactor: Reactor,
        services: Services,
        spec: NodeSpec,
        info: NodeInfo,
        status: NodeStatus,
        exit_state: ExitState,
        hosting: GcsHost | None,
        membership: Membership,
        processes: Processes,
        client_server: ClientServer,
        draining: NodeDrain,
        job_folders: JobFolders,
    ) -> None:
        self._reactor = reactor
        self._services = services
        self._spec = spec
        self._info = info
        self._status = status
        self._exit = exit_state
        self._hosting = hosting
        self._membership = membership
        self._processes = processes
        self._client_server = client_server
        self._draining = draining
        self._job_folders = job_folders

    async def wait_for_request(self, on_ready: Callable[[], None]) -> None:
        """Calls `on_ready` once signals are handled, and returns when the node is to stop."""
        for signum in STOP_SIGNALS:  # The receiver restores these handlers, and passes them late duplicates.
            system.set_signal_handler(signum, lambda signum, frame: None)
        with trio.open_signal_receiver(*STOP_SIGNALS) as signals:
            on_ready()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._handle_signals, signals, nursery)
                if self._spec.lifeline:
                    nursery.start_soon(self._watch_lifeline)
                await self._services.wait_until(lambda: self._exit.reason)
                nursery.cancel_scope.cancel()
        system.set_signal_handler(signal.SIGINT, signal.SIG_DFL)

    async def _handle_signals(self, signals: AsyncIterator[int], nursery: trio.Nursery) -> None:
        terminated_at = None
        async for signum in signals:
            reason = f"{signal.Signals(signum).name} arrived"
            if signum == signal.SIGINT:
                reason += ", from `ftray stop` or Ctrl-C"
            if signum == signal.SIGTERM and self._spec.outlasts_sigterm:
                with self._services.locked():
                    self._processes.forker.send(Terminating())  # The workers have got it too, and must stay.
            elif signum == signal.SIGTERM and terminated_at is None:
                terminated_at = trio.current_time()
                nursery.start_soon(self._drain, reason)
            elif signum == signal.SIGINT or trio.current_time() - (terminated_at or 0.0) > SIGTERM_SPREAD_S:
                self._stop(reason)

    async def _watch_lifeline(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                await trio.lowlevel.wait_readable(0)
                if not system.read(0, 4096):
                    break
        if not self._spec.of_driver:
            self._stop("the program that had begun the session is gone")
            return
        # The job must end before its node does, and objects that others still hold must move.
        await self._services.wait_until(lambda: not self._client_server.has_drivers(), DRIVER_EXIT_MS)
        await self._drain("its program has ended")

    async def _drain(self, reason: str) -> None:
        """A finished drain stops the node before the time limit does."""
        limit_ms = float(self._reactor.config.stop_drain_ms)
        with self._services.locked():
            self._processes.forker.send(Terminating())
            needed_as_head = self._hosting is not None and self._hosting.is_needed()
            is_member = self._membership.registered and not self._status.orphaned
            drains = limit_ms and is_member and not needed_as_head and self._draining.is_needed()
            if drains:
                log.info("leaving: %s", reason)
                self._draining.begin(
                    reason,
                    limit_ms * TASKS_SHARE,
                    limit_ms,
                    lambda error: self._exit.stop(reason) if error else None,
                    wait_for_drivers=False,
                )
        if drains:
            await trio.sleep(limit_ms / 1000.0)
        self._stop(reason)

    def _stop(self, reason: str) -> None:
        with self._services.locked():
            self._exit.stop(reason)

    async def run(self) -> None:
        """Notifies clients and the cluster that the node stops."""
        services = self._services
        with services.locked():
            self._client_server.notify_drivers(self._exit.reason)
            if self._hosting is not None and is_sole_head(self._hosting) and self._hosting.directory is None:
                self._hosting.server.announce_stop()  # No head can ever serve this cluster again.
        if not self._spec.lifeline and not self._exit.code:
            with services.locked():
                self._client_server.end_workers("the node stops")
            await services.wait_until(lambda: not self._processes.by_id, GRACE_MS)
        self._status.stopping = True
        if self._hosting is not None and not self._exit.code:
            await self._hosting.resign(services)
        of_driver = self._spec.of_driver
        cluster_stays = not is_sole_head(self._hosting) and not self._status.orphaned
        if cluster_stays and self._membership.registered and (of_driver or not self._exit.code):
            await self._job_folders.report_empty_folders()
            # The cluster would otherwise detect the exit later.
            cause = DeathCauseRecord(self._info.node_id.hex(), system.getpid(), what="node", reason=self._exit.reason)
            results: list[Result] = []
            with services.locked():
                self._membership.leave(cause, results.append)
            await services.wait_until(lambda: results, DRIVER_LEAVE_TIMEOUT_MS if of_driver else LEAVE_TIMEOUT_MS)
