"""Answers whether a driver or worker of this node is alive, and how it died, for clients that lost their link to it.

Role: shell, under the reactor's lock. A process is alive until its link closes or the fork server reaps it. The reply
includes the cause of death, if that is known within a moment.
"""

from __future__ import annotations

from msgspec.structs import asdict

from ftray.base.wire.failure_detector import ProcessStatus
from ftray.base.wire.messages import CheckLiveness, DeathCauseReply, GetDeathCause, LivenessReply
from ftray.base.wire.reactor import Reactor
from ftray.gcs.state.commands import DeathCauseRecord
from ftray.raylet.base.clients import Client, Clients
from ftray.raylet.base.node_info import NodeInfo, NodeStatus
from ftray.raylet.base.successors import Owners
from ftray.raylet.workers.exit_records import ExitRecords, describe_death
from ftray.raylet.workers.processes import Processes

CAUSE_MS = 20
"""The longest wait for the cause. A process is usually reaped a millisecond after its connections close."""
ASK_CAUSE_MS = 500
"""The longest wait for the cause when a client has sent `GetDeathCause`."""


class Liveness:
    """Answers liveness queries, and notifies their senders of a later death or successor."""

    def __init__(
        self,
        reactor: Reactor,
        info: NodeInfo,
        status: NodeStatus,
        clients: Clients,
        processes: Processes,
        exits: ExitRecords,
        owners: Owners,
    ) -> None:
        self._reactor = reactor
        self._info = info
        self._status = status
        self._clients = clients
        self._processes = processes
        self._exits = exits
        self._owners = owners
        self._watchers: dict[bytes, set[bytes]] = {}
        """Live local process -> the clients to notify when it ends."""

    def on_check_liveness(self, client: Client, message: CheckLiveness) -> None:
        worker_id = message.worker_id
        target = self._clients.by_id.get(worker_id)
        if target is not None and target.link.hung_up:
            self._reactor.read_rest(target.link)  # it is dead, but that was not yet noticed
            target = self._clients.by_id.get(worker_id)
        if target is not None or self._owners.is_pending(worker_id):
            # A detached actor may outlive any number of clients that have asked.
            living = filter(self._clients.owner, self._watchers.get(worker_id, ()))
            self._watchers[worker_id] = {client.worker_id, *living}
            client.link.send(LivenessReply(worker_id, ProcessStatus.HERE, endpoint=target.endpoint if target else ""))
        elif endpoint := self._owners.endpoint_of(worker_id):
            client.link.send(LivenessReply(worker_id, ProcessStatus.HERE, endpoint=endpoint))
        elif self._exits.get(worker_id) is not None or self._info.local_socket(message.endpoint):
            self._report_death(worker_id, {client.worker_id})
        else:
            client.link.send(LivenessReply(worker_id, ProcessStatus.UNKNOWN))

    def on_ask_death_cause(self, client: Client, message: GetDeathCause) -> None:
        def reply(record: DeathCauseRecord | None) -> None:
            cause = asdict(record) if record is not None else None
            marks = self._exits.start_marks.get(message.worker_id)
            client.link.send(DeathCauseReply(message.request, cause, self._status.ending_workers, marks))

        self._exits.wait(message.worker_id, ASK_CAUSE_MS, reply)

    def on_death(self, worker_id: bytes) -> None:
        """A process of this node is dead, and has no successor."""
        if watchers := self._watchers.pop(worker_id, None):
            self._report_death(worker_id, watchers)

    def on_successor_ready(self, worker_id: bytes, endpoint: str) -> None:
        for watcher in sorted(self._watchers.get(worker_id, ())):
            self._clients.send(watcher, LivenessReply(worker_id, ProcessStatus.HERE, endpoint=endpoint))

    def _report_death(self, worker_id: bytes, watchers: set[bytes]) -> None:
        def report(record: DeathCauseRecord | None) -> None:
            why = f"its process, pid {record.pid}, {describe_death(record)}" if record is not None else "it is gone"
            for watcher in sorted(watchers):
                self._clients.send(watcher, LivenessReply(worker_id, ProcessStatus.GONE, why))

        if worker_id in self._processes.by_id:
            self._exits.wait(worker_id, CAUSE_MS, report)
        else:  # a driver is not a child of this node
            report(self._exits.get(worker_id))
