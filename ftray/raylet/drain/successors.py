"""Starts a successor process that takes over the objects of an owner that exits gracefully.

Role: shell, under the reactor's lock. An exiting driver or worker whose objects are still held sends its state
(`Bequeath`, `worker/submission/ownership_transfer.py`). After the exit, the node passes that to a new worker with the
same id. A draining node delegates this to another node, which notifies all others.

    process ──Bequeath──► its node ──(HostOwner──► another node)──► a new worker with its id ──Inherited──► ready

Rules
- Until the successor is ready, the process counts as alive, and disconnected peers retry.
- Most borrowers of a job's objects end with the job. So its successors wait for `WAIT_MS`, or until that is known, and
  are not started if no borrower remains.
- A draining node keeps asking for a successor while any other node lives, even if all are suspect or their links break.
  It never asks a second node while the first one lives: there would be two owners.
- The draining node gets its reply when all nodes know of the successor. Otherwise they would consider the owner dead
  with its node.

Rejected: keeping the process itself alive (drivers and nodes need to exit).
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Set
from functools import partial
from typing import TYPE_CHECKING

from ftray.gcs.state.commands import DeathCauseRecord, OwnerMoved, WorkerDied
from ftray.gcs.state.tables import Result
from ftray.ids import short
from ftray.ownership.ownership_transfer import Need, is_needed
from ftray.raylet.base.clients import Client
from ftray.scheduling.draining import OWNERS_STUCK_MS
from ftray.wire.messages import Bequeath, Inherit
from ftray.wire.node_messages import ClientGone, HostOwner, OwnerHere, OwnerHosted
from ftray.wire.process_endpoints import place_of

if TYPE_CHECKING:
    from ftray.raylet.raylet import Raylet
    from ftray.wire.reactor import Link

log = logging.getLogger("ftray.raylet")

WAIT_MS = 100.0
GONE_MAX = 10_000
"""How many deaths are remembered."""


class _Will:
    __slots__ = ("asker", "holders", "job_id", "may_lapse", "payload")

    def __init__(
        self, job_id: bytes, payload: bytes, holders: Collection[bytes], may_lapse: bool = False, asker: bytes = b""
    ) -> None:
        self.job_id = job_id
        self.payload = payload
        self.holders = holders
        """The borrowers of its objects."""
        self.may_lapse = may_lapse
        """Its job has ended. If all borrowers end with it, no successor is needed."""
        self.asker = asker
        """The draining node that requested the successor, if any."""


class Heirs:
    """Starts successors and tracks their locations."""

    def __init__(self, raylet: Raylet) -> None:
        self.raylet = raylet
        self._wills: dict[bytes, _Will] = {}
        """The state of processes whose successors are not ready yet."""
        self._away: dict[bytes, bytes] = {}
        """Delegated successors -> the node that was asked."""
        self._here: set[bytes] = set()
        self._hosted: dict[tuple[bytes, bytes], None] = {}
        """Successors that were started here for nodes that are still alive, each with that node."""
        self.endpoints: dict[bytes, str] = {}
        """Endpoints of local and remote successors, since references name the original process's."""
        self.over = False
        """The node is stopping, and starts no more successors."""
        self._gone: dict[bytes, None] = {}
        """Dead processes without successors."""

    # --- a process of this node ends ---------------------------------------------------------------------------------

    def left(self, client: Client, message: Bequeath, payload: bytes) -> None:
        """Stores the state of an exiting driver or worker, which may itself be a successor."""
        self._here.discard(client.worker_id)
        job = self.raylet.clients.jobs.get(client.job_id)
        over = client.driver or (job is not None and job.ended)
        self._wills[client.worker_id] = _Will(
            client.job_id, payload, message.holders, may_lapse=over and not message.repeats
        )

    def is_coming(self, worker_id: bytes) -> bool:
        return worker_id in self._wills

    def coming(self) -> Set[bytes]:
        """Exited processes whose successors are not ready yet."""
        return self._wills.keys()

    def client_gone(self, client: Client) -> bool:
        """Handles a process's exit. Returns whether it gets a successor."""
        worker_id = client.worker_id
        will = self._wills.get(worker_id)
        if will is None or worker_id in self._here:
            self._here.discard(worker_id)  # that was the successor
            self.endpoints.pop(worker_id, None)
            self._wills.pop(worker_id, None)
            self.is_gone(worker_id)
            return False
        if worker_id not in self.raylet.processes.by_id:
            self._soon(worker_id, will)
        return True

    def is_gone(self, worker_id: bytes) -> None:
        """Records that a local or remote process is dead and has no successor."""
        self._gone[worker_id] = None
        if len(self._gone) > GONE_MAX:
            del self._gone[next(iter(self._gone))]

    def _soon(self, worker_id: bytes, will: _Will) -> None:
        self.raylet.reactor.call_later(WAIT_MS if will.may_lapse else 0, partial(self._begin, worker_id))

    def reaped(self, worker_id: bytes) -> None:
        """A worker was reaped, so its id can be reused. It may be a successor that never became ready."""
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
        """Gives up on a successor: the process's objects are lost."""
        raylet = self.raylet
        cause = raylet.deaths.known(worker_id) or DeathCauseRecord(raylet.node_id.hex(), worker_id=worker_id.hex())
        raylet.gcs.command(WorkerDied(worker_id, raylet.node_id, cause), _ignored)
        raylet.store.owner_gone(worker_id)
        for other in raylet.cluster.others.values():
            if other.link is not None:
                other.link.send(ClientGone(worker_id))
        self.ended(worker_id)

    def ended(self, worker_id: bytes) -> None:
        """Records that no node has a successor for the process."""
        self._here.discard(worker_id)
        self._away.pop(worker_id, None)
        self.endpoints.pop(worker_id, None)
        self.is_gone(worker_id)
        if self._wills.pop(worker_id, None) is not None:
            self.raylet.vouching.ended(worker_id)

    # --- the successor -----------------------------------------------------------------------------------------------

    def registered(self, client: Client) -> None:
        """If a newly registered worker is a successor, keeps it from leases and sends it the owner's state."""
        will = self._wills.get(client.worker_id)
        if will is not None:
            client.job_id = will.job_id
            self.raylet.leases.pool.keep(client.worker_id, self.raylet.reactor.now_ms(), False)
            client.link.send(Inherit(), will.payload)

    def inherited(self, client: Client) -> None:
        """The successor is ready."""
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
        if raylet.draining.on:  # the drain began after the request
            raylet.draining.hand_over(worker_id)

    def _confirm(self, worker_id: bytes, asker: bytes) -> None:
        def known() -> None:
            link = self.raylet.visitors.links.get(asker)
            if link is not None:
                link.send(OwnerHosted(worker_id))

        self.raylet.cluster.ask_loads(known, OWNERS_STUCK_MS)  # a reply confirms receipt of earlier messages

    # --- other nodes -------------------------------------------------------------------------------------------------

    def host(self, node_id: bytes, message: HostOwner, payload: bytes) -> None:
        """Starts a successor for a draining node. Idempotent."""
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
        """A delegated successor is ready, and all nodes know."""
        self._wills.pop(message.worker_id, None)
        self._away.pop(message.worker_id, None)

    def is_at(self, node_id: bytes, message: OwnerHere) -> None:
        """A node announces a successor that runs there."""
        if self._away.get(message.worker_id, node_id) != node_id:  # the requested node has passed it on
            self.hosted(OwnerHosted(message.worker_id))
        self.endpoints[message.worker_id] = message.endpoint
        self.raylet.store.owner_at(message.worker_id, node_id)
        self.raylet.vouching.goes_on(message.worker_id, message.endpoint)

    def here(self) -> dict[bytes, str]:
        """The successors on this node, and their endpoints."""
        return {worker_id: self.endpoints[worker_id] for worker_id in sorted(self._here & self.endpoints.keys())}

    def node_died(self, node_id: bytes, why: str) -> None:
        """Forgets the dead node's successors, and starts its pending ones elsewhere."""
        self._hosted = {key: None for key in self._hosted if key[1] != node_id}
        for worker_id in [x for x, endpoint in self.endpoints.items() if place_of(endpoint).node_id == node_id]:
            del self.endpoints[worker_id]
        for worker_id in [x for x, at in self._away.items() if at == node_id]:
            del self._away[worker_id]
            self._begin(worker_id)


def _ignored(result: Result) -> None:
    """A refusal means that the GCS knows it already."""
