"""Processes that go on in place of others, so that what these owned outlives them.

Role: shell, under the reactor's lock. A driver or worker that ends in good order, while others hold objects of its,
has left what its heir must know (`Bequeath`, `worker/succession.py`). When its process is gone the node starts a worker
with the same id, and gives it that. A node that is drained has another one do so, which tells all others.

    process ──Bequeath──► its node ──(HostOwner──► another one)──► a new worker with its id ──Inherited──► it is there

Rules
- Until the heir is there the process counts as one that lives: who has lost its connection tries again.
- Most who hold something of a program, or of its workers, end with it. So the heirs of these wait for `WAIT_MS`, or
  until that is known, and are not started if nobody is left who needs them.
- A draining node keeps asking for a successor while any other node lives, also if all are suspect or their links break.
  It never asks a second node while the first one lives: there would be two owners.
- The draining node is answered when all nodes know of the successor. Otherwise they would bury the owner with its node.

Rejected: keeping the process itself (a program wants to end, and so does a node).
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Set
from functools import partial
from typing import TYPE_CHECKING

from ftray.gcs.state.commands import DeathCauseRecord, OwnerMoved, WorkerDied
from ftray.gcs.state.tables import Result
from ftray.ids import short
from ftray.ownership.succession import Need, is_needed
from ftray.raylet.clients import Client
from ftray.scheduling.draining import OWNERS_STUCK_MS
from ftray.wire.messages import Bequeath, Inherit
from ftray.wire.node_messages import ClientGone, HostOwner, OwnerHere, OwnerHosted
from ftray.wire.places import place_of

if TYPE_CHECKING:
    from ftray.raylet.raylet import Raylet
    from ftray.wire.reactor import Link

log = logging.getLogger("ftray.raylet")

WAIT_MS = 100.0
GONE_MAX = 10_000
"""So many deaths are remembered."""


class _Will:
    __slots__ = ("asker", "holders", "job_id", "may_lapse", "payload")

    def __init__(
        self, job_id: bytes, payload: bytes, holders: Collection[bytes], may_lapse: bool = False, asker: bytes = b""
    ) -> None:
        self.job_id = job_id
        self.payload = payload
        self.holders = holders
        """Who held something of it."""
        self.may_lapse = may_lapse
        """Its job is over: those who held something may all end with that, and then nobody needs an heir."""
        self.asker = asker
        """The node that is drained, if it was of that one."""


class Heirs:
    """See the module."""

    def __init__(self, raylet: Raylet) -> None:
        self.raylet = raylet
        self._wills: dict[bytes, _Will] = {}
        """Of processes whose heirs are not in place yet."""
        self._away: dict[bytes, bytes] = {}
        """Those that another node was asked to start, and which."""
        self._here: set[bytes] = set()
        self._hosted: dict[tuple[bytes, bytes], None] = {}
        """Successors that were started here for nodes that are still alive, each with that node."""
        self.endpoints: dict[bytes, str] = {}
        """Where heirs are, on this node or others: references name the place of their former process."""
        self.over = False
        """The node stops: nobody begins here any more."""
        self._gone: dict[bytes, None] = {}
        """Processes that are dead and have no heirs."""

    # --- a process of this node ends ---------------------------------------------------------------------------------

    def left(self, client: Client, message: Bequeath, payload: bytes) -> None:
        """A driver or worker is about to end. It may be an heir itself."""
        self._here.discard(client.worker_id)
        job = self.raylet.clients.jobs.get(client.job_id)
        over = client.driver or (job is not None and job.ended)
        self._wills[client.worker_id] = _Will(
            client.job_id, payload, message.holders, may_lapse=over and not message.repeats
        )

    def is_coming(self, worker_id: bytes) -> bool:
        return worker_id in self._wills

    def coming(self) -> Set[bytes]:
        """Processes that have ended, and whose heirs are not in place yet."""
        return self._wills.keys()

    def client_gone(self, client: Client) -> bool:
        """A process has ended. Returns whether another one goes on in its place."""
        worker_id = client.worker_id
        will = self._wills.get(worker_id)
        if will is None or worker_id in self._here:
            self._here.discard(worker_id)  # that was the heir
            self.endpoints.pop(worker_id, None)
            self._wills.pop(worker_id, None)
            self.is_gone(worker_id)
            return False
        if worker_id not in self.raylet.processes.by_id:
            self._soon(worker_id, will)
        return True

    def is_gone(self, worker_id: bytes) -> None:
        """A process is dead, here or elsewhere, and nobody goes on for it."""
        self._gone[worker_id] = None
        if len(self._gone) > GONE_MAX:
            del self._gone[next(iter(self._gone))]

    def _soon(self, worker_id: bytes, will: _Will) -> None:
        self.raylet.reactor.call_later(WAIT_MS if will.may_lapse else 0, partial(self._begin, worker_id))

    def reaped(self, worker_id: bytes) -> None:
        """A worker's process is gone, so that another one can have its id; or it is the heir, which has never come."""
        will = self._wills.get(worker_id)
        if will is not None:
            if worker_id in self._here:
                self._drop(worker_id)
            else:
                self._soon(worker_id, will)

    def _begin(self, worker_id: bytes) -> None:
        raylet, will = self.raylet, self._wills.get(worker_id)
        if will is None or self.over or raylet.stopping or worker_id in self._here or worker_id in self._away:
            return
        if will.may_lapse:
            ended = {x: each.holders for x, each in self._wills.items() if each.may_lapse and x not in self._here}
            need = is_needed(worker_id, ended, self._fate)
            if need is not Need.SURE:
                if need is Need.NONE:
                    self._drop(worker_id)
                else:
                    self._soon(worker_id, will)
                return
        if not raylet.draining.on:
            self._start(worker_id)
            return
        nodes = raylet.cluster.dividing.view.staying()
        if nodes:
            self._away[worker_id] = node_id = min(nodes, key=lambda x: (nodes[x], x))
            self._ask_to_host(worker_id, node_id, None)
        elif raylet.draining.others():
            raylet.reactor.call_later(WAIT_MS, partial(self._begin, worker_id))
        else:
            self._drop(worker_id)

    def _ask_to_host(self, worker_id: bytes, node_id: bytes, asked_on: Link | None) -> None:
        """Sends the request once on each link to that node, until it is answered or the node is dead."""
        will, other = self._wills.get(worker_id), self.raylet.cluster.others.get(node_id)
        if will is None or other is None or self._away.get(worker_id) != node_id:
            return
        if other.link is not None and other.link is not asked_on:
            other.link.send(HostOwner(worker_id, will.job_id), will.payload)
        self.raylet.reactor.call_later(WAIT_MS, partial(self._ask_to_host, worker_id, node_id, other.link))

    def _fate(self, worker_id: bytes) -> Need:
        raylet = self.raylet
        if worker_id in self._gone:
            return Need.NONE
        ends = worker_id in raylet.clients.by_id and worker_id not in self._here
        return Need.OPEN if ends and raylet.processes.is_left_over(worker_id) else Need.SURE

    def _start(self, worker_id: bytes) -> None:
        raylet = self.raylet
        self._here.add(worker_id)
        raylet.leases.pool.started(worker_id, raylet.reactor.now_ms())
        error = raylet.processes.fork(worker_id)
        if error:
            raylet.fork_failed(worker_id, error)

    def _drop(self, worker_id: bytes) -> None:
        """Nobody goes on for it: what it owned is gone."""
        raylet = self.raylet
        cause = raylet.deaths.known(worker_id) or DeathCauseRecord(raylet.node_id.hex(), worker_id=worker_id.hex())
        raylet.gcs.command(WorkerDied(worker_id, raylet.node_id, cause), _ignored)
        raylet.store.owner_gone(worker_id)
        for other in raylet.cluster.others.values():
            if other.link is not None:
                other.link.send(ClientGone(worker_id))
        self.ended(worker_id)

    def ended(self, worker_id: bytes) -> None:
        """There is no heir, here or elsewhere."""
        self._here.discard(worker_id)
        self._away.pop(worker_id, None)
        self.endpoints.pop(worker_id, None)
        self.is_gone(worker_id)
        if self._wills.pop(worker_id, None) is not None:
            self.raylet.vouching.ended(worker_id)

    # --- the heir ----------------------------------------------------------------------------------------------------

    def registered(self, client: Client) -> None:
        """A worker has registered. If it is an heir it serves nobody, and learns whose."""
        will = self._wills.get(client.worker_id)
        if will is not None:
            client.job_id = will.job_id
            self.raylet.leases.pool.keep(client.worker_id, self.raylet.reactor.now_ms(), False)
            client.link.send(Inherit(), will.payload)

    def inherited(self, client: Client) -> None:
        """It is in place."""
        raylet, worker_id = self.raylet, client.worker_id
        will = self._wills.pop(worker_id, None)
        if will is None:
            return
        log.info("a successor has taken over the objects of process %s", short(worker_id))
        raylet.store.owner_at(worker_id, b"")
        self.endpoints[worker_id] = client.endpoint
        raylet.vouching.goes_on(worker_id, client.endpoint)
        for other in raylet.cluster.others.values():
            if other.link is not None:
                other.link.send(OwnerHere(worker_id, client.endpoint))
        if will.asker:
            raylet.gcs.command(OwnerMoved(worker_id, raylet.node_id), lambda _: self._confirm(worker_id, will.asker))
        if raylet.draining.on:  # since it was asked for
            raylet.draining.hand_over(worker_id)

    def _confirm(self, worker_id: bytes, asker: bytes) -> None:
        def known() -> None:
            link = self.raylet.visitors.links.get(asker)
            if link is not None:
                link.send(OwnerHosted(worker_id))

        self.raylet.cluster.ask_loads(known, OWNERS_STUCK_MS)  # who has answered has heard what was said before

    # --- other nodes -------------------------------------------------------------------------------------------------

    def host(self, node_id: bytes, message: HostOwner, payload: bytes) -> None:
        """A node that is to end wants the heir of one of its processes here. It may ask more than once."""
        worker_id = message.worker_id
        if (worker_id, node_id) in self._hosted:
            if not self.is_coming(worker_id):
                self._confirm(worker_id, node_id)
            return
        if worker_id in self._wills or worker_id in self._here:
            return
        self._hosted[worker_id, node_id] = None
        self._wills[worker_id] = _Will(message.job_id, payload, (), asker=node_id)
        self._start(worker_id)

    def hosted(self, message: OwnerHosted) -> None:
        """The heir of a process of this node is in place elsewhere, and all nodes know."""
        self._wills.pop(message.worker_id, None)
        self._away.pop(message.worker_id, None)

    def is_at(self, node_id: bytes, message: OwnerHere) -> None:
        """A node says that an heir is there."""
        if self._away.get(message.worker_id, node_id) != node_id:  # the one that was asked has handed it on
            self.hosted(OwnerHosted(message.worker_id))
        self.endpoints[message.worker_id] = message.endpoint
        self.raylet.store.owner_at(message.worker_id, node_id)
        self.raylet.vouching.goes_on(message.worker_id, message.endpoint)

    def here(self) -> dict[bytes, str]:
        """The heirs on this node, and their endpoints."""
        return {worker_id: self.endpoints[worker_id] for worker_id in sorted(self._here & self.endpoints.keys())}

    def node_died(self, node_id: bytes, why: str) -> None:
        """With it are the heirs that were there; those that it was to start are started elsewhere."""
        self._hosted = {key: None for key in self._hosted if key[1] != node_id}
        for worker_id in [x for x, endpoint in self.endpoints.items() if place_of(endpoint).node_id == node_id]:
            del self.endpoints[worker_id]
        for worker_id in [x for x, at in self._away.items() if at == node_id]:
            del self._away[worker_id]
            self._begin(worker_id)


def _ignored(result: Result) -> None:
    """A refusal means that the GCS knows it already."""
