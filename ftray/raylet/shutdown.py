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
from typing import TYPE_CHECKING

import trio

from ftray.base import system
from ftray.base.wire.termination import SIGTERM_SPREAD_S
from ftray.gcs.state.commands import DeathCauseRecord
from ftray.gcs.state.tables import Result
from ftray.raylet.cluster.membership import Membership
from ftray.raylet.gcs_host import is_sole_head
from ftray.raylet.workers.fork_messages import Terminating

if TYPE_CHECKING:
    from ftray.raylet.node import Node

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

    def fail(self, reason: str) -> None:
        """Stops the node with an error, because it cannot be a member of its cluster."""
        self.failure = reason
        self.code = 1
        self.stop(reason)


class Shutdown:
    """The last phase of a node's life, and the tasks that start it."""

    def __init__(self, node: Node) -> None:
        self._node = node

    async def wait_for_request(self, on_ready: Callable[[], None]) -> None:
        """Calls `on_ready` once signals are handled, and returns when the node is to stop."""
        for signum in STOP_SIGNALS:  # The receiver restores these handlers, and passes them late duplicates.
            system.set_signal_handler(signum, lambda signum, frame: None)
        with trio.open_signal_receiver(*STOP_SIGNALS) as signals:
            on_ready()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._handle_signals, signals, nursery)
                if self._node.spec.lifeline:
                    nursery.start_soon(self._watch_lifeline)
                await self._node.services.wait_until(lambda: self._node.exit.reason)
                nursery.cancel_scope.cancel()
        system.set_signal_handler(signal.SIGINT, signal.SIG_DFL)

    async def _handle_signals(self, signals: AsyncIterator[int], nursery: trio.Nursery) -> None:
        terminated_at = None
        async for signum in signals:
            reason = f"{signal.Signals(signum).name} arrived"
            if signum == signal.SIGINT:
                reason += ", from `ftray stop` or Ctrl-C"
            if signum == signal.SIGTERM and self._node.spec.outlasts_sigterm:
                with self._node.services.locked():
                    self._node.raylet.processes.forker.send(
                        Terminating()
                    )  # The workers have got it too, and must stay.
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
        if not self._node.spec.of_driver:
            self._stop("the program that had begun the session is gone")
            return
        # The job must end before its node does, and objects that others still hold must move.
        await self._node.services.wait_until(lambda: not self._node.raylet.client_server.drivers(), DRIVER_EXIT_MS)
        await self._drain("its program has ended")

    async def _drain(self, reason: str) -> None:
        """A finished drain stops the node before the time limit does."""
        limit_ms = float(self._node.reactor.config.stop_drain_ms)
        with self._node.services.locked():
            self._node.raylet.processes.forker.send(Terminating())
            needed_as_head = self._node.hosting is not None and self._node.hosting.is_needed()
            is_member = self._node.membership.registered and not self._node.raylet.status.orphaned
            drains = limit_ms and is_member and not needed_as_head and self._node.raylet.drain.is_needed()
            if drains:
                log.info("leaving: %s", reason)
                self._node.raylet.drain.begin(
                    reason,
                    limit_ms * TASKS_SHARE,
                    limit_ms,
                    lambda error: self._node.exit.stop(reason) if error else None,
                    wait_for_drivers=False,
                )
        if drains:
            await trio.sleep(limit_ms / 1000.0)
        self._stop(reason)

    def _stop(self, reason: str) -> None:
        with self._node.services.locked():
            self._node.exit.stop(reason)

    async def run(self) -> None:
        """Notifies clients and the cluster that the node stops."""
        node = self._node
        services = node.services
        with services.locked():
            node.raylet.client_server.notify_drivers(node.exit.reason)
            if node.hosting is not None and is_sole_head(node.hosting) and node.hosting.directory is None:
                node.hosting.server.announce_stop()  # No head can ever serve this cluster again.
        if not node.spec.lifeline and not node.exit.code:
            with services.locked():
                node.raylet.client_server.end_workers("the node stops")
            await services.wait_until(lambda: not node.raylet.processes.by_id, GRACE_MS)
        node.raylet.status.stopping = True
        if node.hosting is not None and not node.exit.code:
            await node.hosting.resign(services)
        of_driver = node.spec.of_driver
        cluster_stays = not is_sole_head(node.hosting) and not node.raylet.status.orphaned
        if cluster_stays and node.membership.registered and (of_driver or not node.exit.code):
            await node.raylet.job_folders.report_empty_folders()
            # The cluster would otherwise detect the exit later.
            cause = DeathCauseRecord(node.info.node_id.hex(), system.getpid(), what="node", reason=node.exit.reason)
            results: list[Result] = []
            with services.locked():
                node.membership.leave(cause, results.append)
            await services.wait_until(lambda: results, DRIVER_LEAVE_TIMEOUT_MS if of_driver else LEAVE_TIMEOUT_MS)
