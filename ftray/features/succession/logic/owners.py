"""Decides whether, where and when an owner that has exited or crashed gets a successor.

Role: pure, with one entry for each owner (`phases.py`). An exiting process sends its final records; a crashed one has
left earlier ones (`replication.py`). Its node passes them to a new worker with the same id. A draining node delegates
that.

    process ──TransferOwnership──► its node (──StartSuccessor──► another node) ──BecomeSuccessor──► a new worker
    with its id, which answers SuccessorReady

Rules
- Most borrowers of a job's objects end with the job. So its successors wait for `WAIT_MS`, or until that is known, and
  are not started if no borrower remains.
- A draining node keeps asking for a successor while any other node lives, even if all are suspect or their links break.
  It asks a second node only when the first has died, and no claim lists the owner: there would be two successors.
- For the same reason it asks only its named record replica about an owner that has records. Any other node's successor
  could be unknown to the replica when this node dies. It probes the replica first (`host_probes.py`).
- It announces the owner as its own before it asks. If the host dies unconfirmed, the other nodes then point their
  processes back to it. These may know only the host's endpoint, and would consider the owner dead.
- The draining node gets its reply when all nodes know of the successor. Otherwise they would consider the owner dead
  with its node. Its host stays linked with all nodes, so that those which join later learn of it too.
- An owner makes one move at a time. A host that drains too passes it on only when its requester has released it.
- Each move raises the owner's number of moves. Of all announcements, claims and records, the highest number counts.
- A successor that dies counts as a crashed owner. After `STARTS_MAX` in a row that never became ready, it is given up.

Rejected: keeping the process itself alive (drivers and nodes need to exit).
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Collection, Iterable, Mapping, Reversible
from functools import partial
from itertools import islice
from typing import NamedTuple

import msgspec

from ftray.base.wire.lease_messages import BecomeSuccessor, TransferOwnership
from ftray.base.wire.node_messages import OwnerReleased, StartSuccessor, SuccessorLocation, SuccessorStarted
from ftray.features.succession.logic import effects as e
from ftray.features.succession.logic.host_probes import HostProbes
from ftray.features.succession.logic.phases import (
    DELEGATED,
    EXITING,
    FENCED,
    GONE,
    HERE,
    ORIGINAL,
    PENDING,
    REMOTE,
    SERVING,
    STARTING,
    TRANSITIONS,
    WAITING,
    OwnerPhase,
    step,
)
from ftray.features.succession.logic.records import Records
from ftray.features.succession.logic.replication import Replication
from ftray.gcs.state.commands import OwnerMoved

WAIT_MS = 100.0
STARTS_MAX = 5
GONE_MAX = 10_000
"""How many deaths are remembered."""
DEAD_NODES_SENT_MAX = 256


class Start(NamedTuple):
    """What a successor starts from. The first four are as in `BecomeSuccessor`."""

    payload: bytes
    generation: int
    crashed: bool
    killed: bool
    job_id: bytes
    borrowers: Collection[bytes] | None = None
    """Set if its job has ended. If these all end with it, no successor is needed."""
    requester: bytes = b""
    """The draining node that has asked for it."""
    failures: int = 0
    """How many successors have failed to start."""

    def to_message(self, incarnations: Mapping[bytes, int], dead: Reversible[tuple[bytes, str]]) -> BecomeSuccessor:
        """`incarnations` has all live nodes, and `dead` the others in the order of their deaths. Records do not say
        whether a node was fenced before or after it got an object. The borrower poll settles that."""
        intact = tuple(x for x, incarnation in incarnations.items() if incarnation == 1 or not self.crashed)
        latest = dict(islice(reversed(dead), DEAD_NODES_SENT_MAX))
        return BecomeSuccessor(self.generation, self.crashed, self.killed, intact, latest)


class Owner(msgspec.Struct):
    phase: OwnerPhase = ORIGINAL
    start: Start | None = None
    """While a successor is pending, unless this node is fenced."""
    node_id: bytes = b""
    endpoint: str = ""
    """Node and endpoint of the latest successor."""
    moves: int = 0
    """As in `SuccessorLocation`."""
    former: tuple[bytes, SuccessorLocation] | None = None
    """The node that had it before, and its location there."""
    delegate: bytes = b""
    delegated_moves: int = 0
    """`moves` when it was delegated."""
    delegate_died: bool = False
    moved_here: bool = False
    """The owner has come from another node."""
    held_by: bytes = b""
    """The draining node from which it has come, while that may still start it again."""
    is_taken: bool = False
    """While fenced or delegated: another node has taken it over, or its requester may. It does not start here."""


class Need(enum.IntEnum):
    """Whether a process exists to hold objects, and so whether it needs another process's successor."""

    NONE = 0
    OPEN = 1
    """The process is about to exit, or has exited and may get a successor."""
    SURE = 2


def is_needed(
    worker_id: bytes, borrowers_of: Mapping[bytes, Collection[bytes]], need_of: Callable[[bytes], Need]
) -> Need:
    """Whether a process needs a successor. `borrowers_of` covers the exited processes without one, and `need_of` all
    others. Exited processes that hold only each other's objects need none."""
    found = Need.NONE
    seen = {worker_id}
    ahead = [worker_id]
    while ahead and found is not Need.SURE:
        for borrower in borrowers_of[ahead.pop()]:
            if borrower not in borrowers_of:
                found = max(found, need_of(borrower))
            elif borrower not in seen:
                seen.add(borrower)
                ahead.append(borrower)
    return found


class Owners:
    def __init__(self, view: e.NodeView, emit: e.Emit, records: Replication) -> None:
        self._view = view
        self._emit = emit
        self._records = records
        self.probes = HostProbes(emit, records)
        self.by_id: dict[bytes, Owner] = {}
        """All that are neither ORIGINAL nor GONE."""
        self._gone: dict[bytes, None] = {}
        self.requested: dict[bytes, dict[bytes, int]] = {}
        """By live draining node: the owners that it has asked this one to host, and their moves here."""
        self.new_hosts: set[bytes] = set()
        """The nodes that have taken this draining node's owners over from dead hosts. Others may not know that yet."""

    def _move(self, worker_id: bytes, phase: OwnerPhase, start: Start | None = None) -> Owner:
        step(TRANSITIONS, self.phase_of(worker_id), phase)
        owner = self.by_id.setdefault(worker_id, Owner())
        if phase is GONE and owner.start is not None and owner.start.requester:  # the news of its death may get lost
            self._emit(e.Confirm(worker_id, owner.start.requester, owner.moves))
        owner.phase = phase
        owner.start = start
        owner.delegate = b""
        owner.delegate_died = owner.is_taken = False
        owner.held_by = owner.held_by if phase in HERE else b""
        self._gone.pop(worker_id, None)
        if phase in (ORIGINAL, GONE):
            del self.by_id[worker_id]
        if phase in (REMOTE, GONE):
            self._records.forget(worker_id)
        if phase is GONE:
            self._gone[worker_id] = None
            if len(self._gone) > GONE_MAX:
                del self._gone[next(iter(self._gone))]
        return owner

    # --- queries -----------------------------------------------------------------------------------------------------

    def phase_of(self, worker_id: bytes) -> OwnerPhase:
        owner = self.by_id.get(worker_id)
        return owner.phase if owner is not None else GONE if worker_id in self._gone else ORIGINAL

    def is_pending(self, worker_id: bytes) -> bool:
        return self.phase_of(worker_id) in PENDING

    def serves_unconfirmed(self, worker_id: bytes) -> bool:
        """Whether the requested successor has been announced by its host, which waits until all nodes know of it."""
        owner = self.by_id.get(worker_id)
        return owner is not None and owner.phase is DELEGATED and owner.node_id == owner.delegate

    def moves_of(self, worker_id: bytes) -> int:
        return owner.moves if (owner := self.by_id.get(worker_id)) is not None else 0

    def is_latest(self, worker_id: bytes, moves: int) -> bool:
        """Whether nothing later is known here than where the owner was after so many moves."""
        owner = self.by_id.get(worker_id)
        if owner is None:
            return worker_id not in self._gone and not self._view.is_connected(worker_id)
        return owner.phase not in HERE and owner.moves <= moves

    def pending(self) -> set[bytes]:
        return {x for x, owner in self.by_id.items() if owner.phase in PENDING}

    def start_of(self, worker_id: bytes) -> Start | None:
        return owner.start if (owner := self.by_id.get(worker_id)) is not None else None

    def endpoint_of(self, worker_id: bytes) -> str:
        """The endpoint of an owner's successor, if one is known. References name the endpoint of the original
        process."""
        return owner.endpoint if (owner := self.by_id.get(worker_id)) is not None else ""

    def endpoints(self) -> dict[bytes, str]:
        return {x: owner.endpoint for x, owner in self.by_id.items() if owner.endpoint}

    def nodes(self) -> list[bytes]:
        """The nodes of the known successors."""
        return [owner.node_id for owner in self.by_id.values() if owner.node_id]

    def serving(self) -> list[bytes]:
        return [x for x, owner in self.by_id.items() if owner.phase is SERVING]

    def announced(self) -> list[bytes]:
        """The successors that a new link's greeting announces: the serving ones, and those here that are pending
        again."""
        return [x for x, owner in self.by_id.items() if owner.node_id == self._view.node_id and not self.owed_to(x)]

    def owed_to(self, worker_id: bytes) -> bytes:
        """The draining node that has asked for its successor, if none has been ready since."""
        return start.requester if (start := self.start_of(worker_id)) is not None else b""

    def may_confirm(self, confirm: e.Confirm) -> bool:
        """False if this node was fenced after that request, even if it has been asked again."""
        worker_id = confirm.worker_id
        requester = confirm.requester
        return (
            self.requested.get(requester, {}).get(worker_id) == confirm.moves and self.owed_to(worker_id) != requester
        )

    def announcement(self, worker_id: bytes) -> SuccessorLocation:
        return SuccessorLocation(worker_id, self.by_id[worker_id].endpoint, self.by_id[worker_id].moves)

    def has_moved(self, worker_id: bytes, node_id: bytes) -> bool:
        """Whether the process has a successor elsewhere than on that node."""
        owner = self.by_id.get(worker_id)
        return owner is not None and (owner.phase in HERE or (owner.delegate or owner.node_id) not in (b"", node_id))

    def has_moved_here(self) -> bool:
        return any(owner.moved_here and owner.phase is not REMOTE for owner in self.by_id.values())

    def needed_nodes(self) -> Iterable[bytes]:
        return self._view.peers() if self.has_moved_here() else [x.delegate for x in self.by_id.values() if x.delegate]

    # --- a process of this node ends ---------------------------------------------------------------------------------

    def on_exit(self, worker_id: bytes, start: Start, message: TransferOwnership, job_ended: bool) -> None:
        """A driver or worker is about to exit. It may itself be a successor."""
        if message.unfinished and not job_ended and worker_id in self._records.own:
            return  # only a successor that starts from the records runs its tasks again
        if self.phase_of(worker_id) in (ORIGINAL, SERVING):
            optional = job_ended and not message.needed_for_restart
            self._move(worker_id, EXITING, start._replace(borrowers=message.borrowers if optional else None))

    def on_process_gone(self, worker_id: bytes, killed: bool) -> bool:
        """Handles the end of a process's link. Returns whether the process gets a successor."""
        phase = self.phase_of(worker_id)
        if phase is EXITING:
            self._wait(worker_id, self.start_of(worker_id))
        elif phase in (ORIGINAL, STARTING, SERVING) and not self._restart(worker_id, killed):
            self._move(worker_id, GONE)
        return worker_id in self.by_id

    def on_reaped(self, worker_id: bytes) -> None:
        """The id can be used again. The worker may be a successor that never connected."""
        phase = self.phase_of(worker_id)
        if phase is WAITING:
            self._begin_later(worker_id)
        elif phase is STARTING and not self._restart(worker_id, killed=False):
            self._give_up(worker_id)

    def _restart(self, worker_id: bytes, killed: bool) -> bool:
        """Makes a successor pending if the records call for one, or if one has failed to start."""
        records = self._records.own.get(worker_id)
        failed = self.start_of(worker_id)
        failures = failed.failures + 1 if failed is not None else 0
        if failures >= STARTS_MAX:
            return False
        if records is None:  # Those of a draining node may still be on their way. The final ones are still valid.
            if failed is not None:
                self._wait(worker_id, failed._replace(failures=failures))
            return failed is not None
        records.killed = records.killed or killed
        if not records.needs_successor:
            return False
        records.generation += 1
        requester = failed.requester if failed is not None else b""
        self._records.put(worker_id, records)
        self._wait(worker_id, _start_from(records)._replace(requester=requester, failures=failures))
        return True

    # --- starting ----------------------------------------------------------------------------------------------------

    def _wait(self, worker_id: bytes, start: Start | None) -> Owner:
        owner = self._move(worker_id, WAITING, start)
        self._begin_later(worker_id)
        return owner

    def _host(self, worker_id: bytes, start: Start, moves: int, held_by: bytes = b"") -> None:
        owner = self._wait(worker_id, start)
        owner.node_id, owner.endpoint = self._view.node_id, self._view.endpoint_for(worker_id)
        owner.moves = moves
        owner.moved_here = True
        owner.held_by = held_by

    def _begin_later(self, worker_id: bytes, pause: bool = False) -> None:
        start = self.start_of(worker_id)
        if start is not None and not self._view.has_process(worker_id):  # else when that is reaped
            pause = pause or start.borrowers is not None or start.failures > 0
            self._emit(e.After(WAIT_MS if pause else 0, partial(self._begin, worker_id)))

    def _begin(self, worker_id: bytes, probed_host: bytes = b"") -> None:
        view = self._view
        start = self.start_of(worker_id)
        if self.phase_of(worker_id) is not WAITING or view.is_stopping() or view.has_process(worker_id):
            return
        assert start is not None
        need = Need.SURE if start.borrowers is None else self._need(worker_id)
        delegates = view.is_draining() and not start.requester
        has_host = delegates and any(map(view.stays, view.peers()))
        if need is Need.NONE or (need is Need.SURE and delegates and not has_host and not start.crashed):
            self._give_up(worker_id)
        elif need is Need.SURE and not has_host:
            self._move(worker_id, STARTING, start)
            self._emit(e.Fork(worker_id))
        elif self.by_id[worker_id].held_by:
            pass  # until `_release`
        elif need is Need.SURE and (host := self._host_for(worker_id)):
            if worker_id in self._records.own and host != probed_host:
                self.probes.ask(partial(self._begin, worker_id, host))
            else:
                self._delegate(worker_id, start, host)
        else:
            self._begin_later(worker_id, pause=True)

    def _need(self, worker_id: bytes) -> Need:
        def need_of(borrower: bytes) -> Need:
            phase = self.phase_of(borrower)
            view = self._view
            ends = phase in (ORIGINAL, EXITING) and view.is_connected(borrower) and view.is_left_over(borrower)
            return Need.NONE if phase is GONE else Need.OPEN if ends else Need.SURE

        starts = ((x, owner.start) for x, owner in self.by_id.items() if owner.phase is not STARTING)
        ended = {x: start.borrowers for x, start in starts if start is not None and start.borrowers is not None}
        return is_needed(worker_id, ended, need_of)

    def on_ready(self, worker_id: bytes, endpoint: str) -> Start | None:
        """The successor here has restored its state. Returns what it has started from, unless it was not expected."""
        start = self.start_of(worker_id)
        if self.phase_of(worker_id) is not STARTING or start is None:
            return None
        owner = self._move(worker_id, SERVING)
        own = self._view.node_id
        owner.node_id = own
        owner.endpoint = endpoint
        self._emit(e.Located(worker_id, own))
        self._emit(e.Broadcast(self.announcement(worker_id)))
        if start.requester:
            confirm = e.Confirm(worker_id, start.requester, owner.moves)
            self._emit(e.Commit(OwnerMoved(worker_id, own), lambda accepted: self._emit(confirm)))
        self._emit(e.Ready(worker_id, endpoint))
        return start

    def _give_up(self, worker_id: bytes) -> None:
        self._emit(e.GiveUp(worker_id))
        self._move(worker_id, GONE)
        self._emit(e.Abandoned(worker_id))

    # --- draining ----------------------------------------------------------------------------------------------------

    def _host_for(self, worker_id: bytes) -> bytes:
        if worker_id not in self._records.own:
            return self._view.best_host(lambda node_id: True)
        return self._records.named_host()

    def _delegate(self, worker_id: bytes, start: Start, host: bytes) -> None:
        if worker_id in self._records.own:
            self._records.confine(worker_id)
        owner = self._move(worker_id, DELEGATED, start)
        owner.delegate = host
        owner.delegated_moves = owner.moves
        owner.node_id, owner.endpoint = self._view.node_id, self._view.endpoint_for(worker_id)
        self._emit(e.Broadcast(self.announcement(worker_id)))
        self._request(worker_id)

    def _request(self, worker_id: bytes) -> None:
        owner = self.by_id[worker_id]
        start = self.start_of(worker_id)
        assert start is not None
        moves = owner.delegated_moves
        request = StartSuccessor(worker_id, start.job_id, start.generation, start.crashed, start.killed, moves)
        self._emit(e.Send(owner.delegate, request, start.payload))

    def on_connected(self, node_id: bytes) -> None:
        """A request or its reply may have been lost with the previous link."""
        for worker_id, owner in self.by_id.items():
            if owner.delegate == node_id and not owner.delegate_died:
                self._request(worker_id)

    def on_request(self, node_id: bytes, message: StartSuccessor, payload: bytes, records: Records | None) -> None:
        """Starts a successor for a draining node, once. `records` serve the next one if it dies at its start."""
        worker_id = message.worker_id
        moves = message.moves + 1
        if moves <= self.requested.get(node_id, {}).get(worker_id, 0):
            if self.owed_to(worker_id) != node_id:
                self._emit(e.Confirm(worker_id, node_id, moves))
            return
        if self.phase_of(worker_id) not in HERE and not self._view.is_connected(worker_id):
            self.requested.setdefault(node_id, {})[worker_id] = moves
            start = Start(payload, message.generation, message.crashed, message.killed, message.job_id, None, node_id)
            self._host(worker_id, start, moves, node_id)
            if records is not None:
                self._records.put(worker_id, records)

    def on_hosted(self, node_id: bytes, message: SuccessorStarted) -> None:
        """A delegated successor is ready, and all nodes know."""
        worker_id = message.worker_id
        owner = self.by_id.get(message.worker_id)
        if owner is None or owner.delegate != node_id or message.moves <= owner.delegated_moves:
            return
        self._move(worker_id, REMOTE)
        if owner.node_id in (b"", self._view.node_id):  # the announcement is still on its way
            owner.node_id = node_id
            owner.endpoint = ""
        self._emit(e.Deliver(node_id, OwnerReleased(worker_id, message.moves)))

    def on_released(self, message: OwnerReleased) -> None:
        if (owner := self.by_id.get(message.worker_id)) is not None and owner.moves == message.moves:
            self._release(message.worker_id)

    def _release(self, worker_id: bytes) -> None:
        self.by_id[worker_id].held_by = b""
        if self.phase_of(worker_id) is WAITING:
            self._begin_later(worker_id)

    # --- other nodes -------------------------------------------------------------------------------------------------

    def on_announcement(self, node_id: bytes, message: SuccessorLocation) -> bool:
        """A successor runs on that node. Returns whether it has come from another one, as far as this node knows."""
        worker_id = message.worker_id
        owner = self.by_id.get(message.worker_id, Owner())
        if owner.phase in HERE or self._view.is_connected(worker_id):
            return False
        if message.moves < owner.moves:
            if node_id != owner.node_id and (owner.former is None or owner.former[1].moves < message.moves):
                owner.former = node_id, message  # its host's announcement was faster
            return False
        has_moved = message.moves > owner.moves
        self._locate(node_id, message)
        self._emit(e.Ready(worker_id, message.endpoint))
        return has_moved

    def on_claimed(self, node_id: bytes, location: SuccessorLocation) -> None:
        """Another node has won a claim that lists the owner. `node_id` is empty if it has died since."""
        if self.is_latest(location.worker_id, location.moves):
            if node_id:
                self._locate(node_id, location)
            elif (owner := self.by_id.get(location.worker_id)) is not None:
                owner.is_taken = True

    def _locate(self, node_id: bytes, location: SuccessorLocation) -> None:
        worker_id = location.worker_id
        moves = location.moves
        owner = self.by_id.get(worker_id) or self._move(worker_id, REMOTE)
        owner.is_taken |= node_id != owner.delegate
        if owner.node_id not in (b"", node_id):
            owner.former = owner.node_id, self.announcement(worker_id)
        owner.node_id = node_id
        owner.endpoint = location.endpoint
        owner.moves = moves
        self._emit(e.Located(worker_id, node_id))

    def on_reported_dead(self, worker_id: bytes) -> None:
        """Handles the report that an owner's node has no successor for it."""
        phase = self.phase_of(worker_id)
        if phase not in (*HERE, GONE):
            self._move(worker_id, GONE)
            if phase in PENDING:
                self._emit(e.Abandoned(worker_id))

    def on_node_death(self, node_id: bytes) -> None:
        """Forgets the dead node's successors. Those that it was asked for wait for `on_all_decided`. One that another
        node has asked for counts as that node's again, which may not have had its reply."""
        view = self._view
        for worker_id, owner in list(self.by_id.items()):
            if owner.node_id == node_id:
                owner.node_id, owner.endpoint, former, owner.former = b"", "", owner.former, None
                if owner.phase is REMOTE and former and former[0] in view.peers() and not view.stays(former[0]):
                    self._locate(*former)
                elif owner.phase is REMOTE:
                    self._move(worker_id, ORIGINAL)
            if owner.delegate == node_id:
                owner.delegate_died = True
            if owner.held_by == node_id:
                self._release(worker_id)

    def take_over(self, worker_id: bytes, records: Records) -> None:
        """This node has won the claim for an owner of a dead node."""
        records.generation = records.takeover_number
        self._host(worker_id, _start_from(records), records.generation)
        self._records.put(worker_id, records)
        self._emit(e.Located(worker_id, self._view.node_id))

    def on_fenced(self) -> None:
        """This node was declared dead, so the owners with records, and the requested ones, get no successors here."""
        requested = [x for each in self.requested.values() for x in each if self.phase_of(x) in HERE]
        self.requested.clear()
        for worker_id in (*self._records.on_fenced(), *requested):
            if FENCED in TRANSITIONS[self.phase_of(worker_id)]:
                owner = self._move(worker_id, FENCED)
                owner.node_id = b""
                owner.endpoint = ""
                owner.moved_here = False
                owner.is_taken = worker_id in requested
                self._emit(e.Disown(worker_id))

    def on_all_decided(self) -> None:
        """The claims of all dead nodes are read."""
        for worker_id in sorted(x for x, owner in self.by_id.items() if owner.phase is FENCED):
            if endpoint := self.endpoint_of(worker_id):
                self._move(worker_id, REMOTE)
                self._emit(e.Ready(worker_id, endpoint))
            elif self.by_id[worker_id].is_taken:
                self._move(worker_id, ORIGINAL)
            else:
                self._give_up(worker_id)
        for worker_id, owner in [each for each in self.by_id.items() if each[1].delegate_died]:
            if owner.node_id not in (b"", self._view.node_id):
                self.new_hosts.add(self._move(worker_id, REMOTE).node_id)
            elif owner.is_taken:
                self._give_up(worker_id)
            else:
                self._wait(worker_id, owner.start).moves += 1
                if (records := self._records.own.get(worker_id)) is not None:
                    self._records.put(worker_id, records)


def _start_from(records: Records) -> Start:
    return Start(msgspec.msgpack.encode(records.items), records.generation, True, records.killed, records.job_id)
