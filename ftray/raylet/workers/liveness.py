"""Answers liveness queries about this node's drivers and workers, from clients that lost a connection to one.

Role: shell, under the reactor's lock. A process is alive until its link closes or the fork server reaps it
(`raylet.py`). The reply includes the cause of death, if that is known within a moment.
"""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

from ftray.gcs.state.commands import DeathCauseRecord
from ftray.ownership.failure_detector import Word
from ftray.raylet.base.clients import Client
from ftray.raylet.workers.exit_records import how
from ftray.wire.messages import AskLife, LifeKnown
from ftray.wire.process_endpoints import place_of

if TYPE_CHECKING:
    from ftray.raylet.raylet import Raylet

CAUSE_MS = 20
"""The longest wait for the cause. A process is usually reaped a millisecond after its connections close."""


class Vouching:
    """Answers liveness queries, and notifies the askers of a later death or successor."""

    def __init__(self, raylet: Raylet) -> None:
        self._raylet = raylet
        self._asked: dict[bytes, set[bytes]] = {}
        """Live local process -> the clients to notify when it ends."""

    def asked(self, client: Client, message: AskLife) -> None:
        """A client has lost a connection to another process."""
        raylet, worker_id = self._raylet, message.worker_id
        other = raylet.clients.by_id.get(worker_id)
        if other is not None and other.link.hung_up:
            raylet.read_rest(other.link)  # it is dead, but that was not yet noticed
            other = raylet.clients.by_id.get(worker_id)
        if other is not None:
            self._asked.setdefault(worker_id, set()).add(client.worker_id)
            client.link.send(LifeKnown(worker_id, Word.HERE, endpoint=other.endpoint))
        elif raylet.heirs.is_coming(worker_id):
            self._asked.setdefault(worker_id, set()).add(client.worker_id)
            client.link.send(LifeKnown(worker_id, Word.HERE))
        elif (endpoint := raylet.heirs.endpoints.get(worker_id)) is not None:
            client.link.send(LifeKnown(worker_id, Word.HERE, endpoint=endpoint))
        elif raylet.deaths.known(worker_id) is not None or self._is_ours(message.endpoint):
            self._tell(worker_id, {client.worker_id})
        else:
            client.link.send(LifeKnown(worker_id, Word.UNKNOWN))

    def gone(self, client: Client) -> None:
        """A process of this node is dead."""
        self.ended(client.worker_id)

    def ended(self, worker_id: bytes) -> None:
        """The same, by its id."""
        askers = self._asked.pop(worker_id, None)
        if askers:
            self._tell(worker_id, askers)

    def goes_on(self, worker_id: bytes, endpoint: str) -> None:
        """Sends a ready successor's endpoint to the clients that asked about its predecessor."""
        for asker in sorted(self._asked.get(worker_id, ())):
            link = self._raylet.clients.link_of(asker)
            if link is not None:
                link.send(LifeKnown(worker_id, Word.HERE, endpoint=endpoint))

    def _is_ours(self, endpoint: str) -> bool:
        """Whether the endpoint belonged to a process of this node."""
        sockets = os.path.join(self._raylet.info.session_dir, "sockets")
        return os.path.dirname(place_of(endpoint).socket.removeprefix("unix:")) == sockets

    def _tell(self, worker_id: bytes, askers: set[bytes]) -> None:
        def known(record: DeathCauseRecord | None) -> None:
            why = "it is gone"
            if record is not None:
                doing = f" while running {record.what}" if record.what else ""
                why = f"its process, pid {record.pid}, {how(record)}{doing}"
                why += f": {record.reason}" if record.reason else ""
            for asker in sorted(askers):
                link = self._raylet.clients.link_of(asker)
                if link is not None:
                    link.send(LifeKnown(worker_id, Word.GONE, why))

        waits = worker_id in self._raylet.processes.by_id  # a driver is not a child of this node
        if waits:
            self._raylet.deaths.ask(worker_id, CAUSE_MS, known)
        else:
            known(self._raylet.deaths.known(worker_id))
