"""Ends the sessions of a node's drivers once there is evidence that their cluster is gone.

Role: shell, under the reactor's lock. The evidence is the leader's notice that the cluster stops, the verdict of
`cluster/cluster_end.py`, or a leader that has no record of a driver's job. The last one shows a new cluster that has
the same id, because its heads were started with the same token and empty directories.

Rules: a driver's private node stops with its session. Any other node is an *orphan* until a leader of its cluster
answers again. It keeps its actors and objects, but takes no drivers, and `init` passes over it.

Rejected: stopping an orphan (a head that was started with the wrong directory by mistake would end the whole cluster,
and scripts that run `ftray stop` on each machine would fail).
"""

from __future__ import annotations

import logging
from functools import partial
from typing import TYPE_CHECKING

from ftray.base.wire.handshake import OTHER_CLUSTER, is_salted_cluster_id
from ftray.base.wire.reactor import Timer
from ftray.gcs.state.tables import Record, Table
from ftray.raylet.base.clients import Client
from ftray.raylet.cluster.cluster_end import REPLACED, STOPPED, ClusterEnd, HeadAnswer

if TYPE_CHECKING:
    from ftray.raylet.node import Node

log = logging.getLogger("ftray.raylet")

CHECK_PERIOD_MS = 500.0


class Orphaning:
    """Watches over a node that has joined its cluster."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._check_timer: Timer | None = None

    def on_connected(self, connected: bool) -> None:
        """The node has found or lost the leader."""
        if self._check_timer is not None:
            self._check_timer.cancel()
        if self._node.info.head:  # Its drivers end with it.
            return
        if not connected:
            self._check_later(ClusterEnd())
            return
        if self._node.raylet.status.orphaned:
            self._node.raylet.status.orphaned = ""
            self._node.announce_again()
        for driver in self._node.raylet.client_server.drivers():
            if driver.job_id:
                on_record = partial(self._on_job_record, driver)
                self._node.gcs.read(Table.JOBS, driver.job_id, on_record, on_error=lambda code, text: None)

    def on_cluster_stops(self) -> None:
        if not self._node.info.head:
            self._orphan(STOPPED)

    def _on_job_record(self, driver: Client, record: Record | None) -> None:
        if record is None and not driver.gone:
            log.warning("the session of process %d ends: %s", driver.pid, REPLACED)
            self._node.raylet.client_server.dismiss(driver, REPLACED)
            if self._node.spec.of_driver:
                self._node.exit.stop(REPLACED)

    def _check_later(self, end: ClusterEnd) -> None:
        self._check_timer = self._node.reactor.call_later(CHECK_PERIOD_MS, partial(self._check, end))

    def _check(self, end: ClusterEnd) -> None:
        if self._node.raylet.status.orphaned or self._node.exit.reason:
            return
        answers = [self._answer_of(endpoint) for endpoint in self._node.gcs.endpoints]
        if reason := end.verdict(answers, self._closed_is_final(), self._node.reactor.now_ms()):
            self._orphan(reason)
        else:
            self._check_later(end)

    def _answer_of(self, endpoint: str) -> HeadAnswer:
        if self._node.gcs.served_by:  # A follower of this cluster answers.
            return HeadAnswer.UNKNOWN
        if self._node.gcs.failures.get(endpoint) == OTHER_CLUSTER:
            return HeadAnswer.FOREIGN
        return HeadAnswer.CLOSED if endpoint in self._node.gcs.closed_endpoints else HeadAnswer.UNKNOWN

    def _closed_is_final(self) -> bool:
        if not self._node.spec.of_driver or self._node.gcs.heads:
            return False
        others_are_gone = all(peer.refused for peer in self._node.raylet.peers.linked.values() if not peer.of_driver)
        return others_are_gone and is_salted_cluster_id(self._node.info.token, self._node.info.cluster_id)

    def _orphan(self, reason: str) -> None:
        log.warning("this node ends the sessions of its drivers, and takes no new ones: %s", reason)
        self._node.raylet.status.orphaned = reason
        self._node.announce_again()  # This comes first, because a driver may look for another node at once.
        for driver in self._node.raylet.client_server.drivers():
            self._node.raylet.client_server.dismiss(driver, reason)
        if self._node.spec.of_driver:
            self._node.exit.stop(reason)
