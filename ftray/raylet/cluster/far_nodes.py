"""Asks the leader about the nodes that this one is not linked with: which have room, and which are in trouble.

Role: shell, under the reactor's lock. The question may go unanswered: there may be no leader. So nothing depends on it
but speed and status.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from functools import partial

from ftray.base.wire.head_messages import GcsLoads, GcsPing
from ftray.base.wire.placement import RoomWanted
from ftray.base.wire.reactor import Reactor
from ftray.gcs.client import GcsClient
from ftray.raylet.cluster.load_reports import REPLY_MS, LoadReports
from ftray.raylet.cluster.peers import PeerNodes

OnSuspects = Callable[[Collection[bytes]], None]


class FarNodes:
    def __init__(self, reactor: Reactor, gcs: GcsClient, peers: PeerNodes, loads: LoadReports) -> None:
        self._reactor = reactor
        self._gcs = gcs
        self._peers = peers
        self._loads = loads
        self.unanswered = 0
        """The searches since the last answer."""
        self._surveys: list[OnSuspects] = []

    def find_room(self, wanted: Sequence[RoomWanted]) -> None:
        """Links this node with others that have room. Their reports do the rest."""
        self.unanswered += 1
        self._gcs.send(GcsPing(tuple(wanted)))

    def survey(self, done: OnSuspects) -> None:
        """Calls `done` with the suspect nodes of the whole cluster, once the avoided ones have reported."""
        if len(self._peers.linked) < len(self._peers.alive) and self._gcs.send(GcsPing(())):
            self._surveys.append(done)
            self._reactor.call_later(REPLY_MS, partial(self._on_timeout, done))
        else:
            self._finish(done, ())

    def on_answer(self, message: GcsLoads) -> None:
        if message.with_room is not None:
            self.unanswered = 0
            for node_id in message.with_room:
                self._peers.use(node_id)
            return
        surveys, self._surveys = self._surveys, []
        for done in surveys:
            self._loads.request(message.avoided, partial(self._finish, done, message.suspects))

    def _on_timeout(self, done: OnSuspects) -> None:
        if done in self._surveys:
            self._surveys.remove(done)
            self._finish(done, ())

    def _finish(self, done: OnSuspects, suspects: Collection[bytes]) -> None:
        """For a linked node this node's own opinion counts, unless it has had no time to form one."""
        peers = self._peers
        far = (x for x in suspects if x in peers.alive and (x not in peers.linked or peers.linked[x].link is None))
        done({*peers.suspicion.suspects, *far})
