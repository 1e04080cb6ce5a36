"""Commits a durable actor's state to its state replicas, and replaces those that fail or drain.

Role: pure; `client.py` has the effects, and `choice.py` says which replicas are wanted. The phases are those of a
change of replicas. Commits go on in all of them.

Rules
- A commit is done when all open links have acknowledged it. Those must include every member of the record, and of the
  record that is being written.
- A new link gets the whole state. It becomes a member by a new record, followed by a fresh read which shows that no
  later incarnation exists. That one will therefore read this record, and fence one of its members.
- A link that was closed is never a member again, because its replica may have forgotten a fence meanwhile.

Rejected: a quorum of three replicas (a third copy, and reads from two, only to save the pause while one is replaced).
"""

from __future__ import annotations

import enum
from operator import attrgetter
from typing import Final

from ftray.base.ids import short_object
from ftray.base.wire.messages import Message
from ftray.base.wire.state_replica_messages import (
    ReplicaCandidates,
    ReplicaHello,
    WatchCandidates,
    WriteAccepted,
    WriteState,
)
from ftray.features.durable.replication import client as c
from ftray.features.durable.replication.choice import RETRY_MS, Failure, Plan, ReplicaChoice
from ftray.features.durable.replication.client import Outcome, ReplicaLink
from ftray.features.durable.replication.copies import NODES_WANTED, SUPERSEDED
from ftray.features.durable.replication.parts import PART_BYTES, STARTS_SNAPSHOT, Part, size_of, split
from ftray.gcs.state.replica_records import VERSION, Member, ReplicaSet, may_write
from ftray.gcs.state.tables import ActorRecord

REPLAN_MS = 5 * RETRY_MS.first
_ACKED = attrgetter("acked")


class Phase(enum.Enum):
    COPYING = enum.auto()
    """The writer dials the replicas that it wants, and sends them the state."""
    RECORDING = enum.auto()
    CONFIRMING = enum.auto()
    """The writer reads the actor's record."""
    STEADY = enum.auto()
    ENDED = enum.auto()


TRANSITIONS: Final[dict[Phase, dict[Phase, str]]] = {
    Phase.COPYING: {
        Phase.RECORDING: "enough replicas have the state",
        Phase.STEADY: "it wants the members again",
        Phase.ENDED: "fenced",
    },
    Phase.RECORDING: {Phase.CONFIRMING: "the record is stored", Phase.ENDED: "fenced"},
    Phase.CONFIRMING: {Phase.STEADY: "no later incarnation", Phase.ENDED: "superseded, fenced, or a repair is done"},
    Phase.STEADY: {Phase.COPYING: "a member fails or drains, or a node joins", Phase.ENDED: "fenced"},
    Phase.ENDED: {},
}


class StateWriter(c.StateClient[Phase]):
    """Commits an actor's state, starting with what a `StateReader` of the same rank has found.

    One that `repairs` takes no commits, ends after its first record, and leaves out its own node if that is draining.
    """

    def __init__(self, actor_id: bytes, local: str, rank: bytes, found: Outcome, to_disk: bool, repairs: bool) -> None:
        super().__init__(TRANSITIONS, actor_id, local, rank)
        self.shortfall = ""
        """Which replicas were missing last, and why."""
        self._to_disk = to_disk
        self._repairs = repairs
        self._announced_heads: tuple[str, ...] = ()
        self._choice = ReplicaChoice(local, to_disk, not repairs, found.had_disk)
        self._parts: list[Part] = found.parts
        self._number = self._done = 1
        """The last commit, and the last that is done. The state that was found counts as the first."""
        self._serial = 0
        self._exposed = ""
        self._links: dict[str, ReplicaLink] = {}
        self._writing: list[ReplicaLink] = []
        """The open links that have been sent the state, oldest first. Effects share the list, so it is replaced."""
        self._members: list[ReplicaLink] = []
        self._proposed: list[ReplicaLink] = []
        """The members of the record that is being written or confirmed."""
        self._may_finish = self._has_timer = False
        self._short_since_ms: float | None = None
        self._warned: set[tuple[str, str]] = set()
        """The kinds of shortfall that were logged since then."""
        self._adviser = self._dial(local)
        """The link on which the local raylet names candidates."""

    # --- commits -----------------------------------------------------------------------------------------------------
    # These two are the hot path: in a steady writer, a small commit makes no Python call from them.

    def commit(self, data: bytes, is_snapshot: bool) -> None:
        self._number += 1
        is_small = len(data) <= PART_BYTES
        flags = STARTS_SNAPSHOT if is_snapshot else 0
        parts: list[Part] = [(flags, data)] if is_small else split(data, is_snapshot)
        self.effects.append(c.SendParts(self._writing, parts, self._number))
        if not self._parts:
            self.effects.append(c.Replan())
        if is_snapshot:
            self._parts = parts.copy()
        elif data:
            self._parts += parts

    def on_ack(self, link: ReplicaLink, number: int) -> None:
        before, link.acked = link.acked, number
        if number and not before:  # It has the state, and may become a member.
            self.effects.append(c.Replan())
        elif self._may_finish:
            for _ in range(self._done, min(map(_ACKED, self._writing))):
                self._done += 1
                self.effects.append(c.CommitDone())

    # --- other events ------------------------------------------------------------------------------------------------

    def start(self, now_ms: float) -> None:
        self.plan(now_ms)

    def _on_reply(self, link: ReplicaLink, message: Message, payload: bytes | bytearray, now_ms: float) -> None:
        if type(message) is WriteAccepted:
            link.copy_id = message.copy_id
        elif type(message) is ReplicaCandidates:
            self._choice.set_others(message.addresses, message.stable)
            self._announced_heads = message.heads
            self.plan(now_ms)
        elif type(message) is ReplicaHello and link is not self._adviser:
            link.hello = message
            self._choice.on_hello(link.address, message)
            self.plan(now_ms)
        elif type(message) is ReplicaHello and link.hello is None:
            link.hello = message
            self.effects.append(c.Send(link, WatchCandidates(self._exposed)))

    def on_failed(self, link: ReplicaLink, failure: Failure, reason: str, now_ms: float) -> None:
        if link is self._adviser:
            self._close(link)
        else:
            self._drop(link)
            self._choice.on_failed(link.address, failure, reason, now_ms)
        self.plan(now_ms)

    def on_timer(self, now_ms: float) -> None:
        self._has_timer = False
        if self._adviser.closed:
            self._adviser = self._dial(self._local)
        self.plan(now_ms)

    def on_recorded(self, now_ms: float) -> None:
        self._enter(Phase.CONFIRMING)
        self.effects.append(c.ReadActor())

    def on_actor(self, actor: ActorRecord | None, now_ms: float) -> None:
        if not may_write(actor, self._rank):
            self._end(Outcome([], error=SUPERSEDED, fenced=True))
            return
        if self._repairs:
            self._end(Outcome([]))
            return
        self._enter(Phase.STEADY)
        former = self._members
        self._members = self._proposed
        self._proposed = []
        for link in former:
            if link not in self._members and not link.closed:
                self._drop(link)
        for link in self._members:
            if not link.closed:
                self._choice.on_member(link.address)
        self.plan(now_ms)

    # --- changing replicas -------------------------------------------------------------------------------------------

    def plan(self, now_ms: float) -> None:
        """Moves towards the replicas that are wanted now."""
        choice = self._choice
        choice.set_heads(self._announced_heads or self.heads)
        plan = choice.plan(now_ms)
        recorded = [*self._members, *self._proposed]
        self._drop_unwanted(plan.wanted, recorded, now_ms)
        wanted = [self._link_to(address) for address in plan.wanted]
        is_settled = bool(wanted) and {*wanted} == {*self._members}
        if not self._proposed and is_settled != (self.phase is Phase.STEADY):
            self._enter(Phase.STEADY if is_settled else Phase.COPYING)
        if self.phase is Phase.COPYING and plan.enough and all(link.acked for link in wanted):
            self._propose(wanted)
        # A state on a single node reaches a node that has joined before any further commit is done.
        spreading = len(self._members) < NODES_WANTED and any(
            link not in self._members and choice.is_untried(link.address) for link in wanted
        )
        self._may_finish = bool(self._members) and not spreading and not any(link.closed for link in recorded)
        self._note_shortfall(plan, now_ms)
        if self._may_finish:  # Commits may be done without a further acknowledgement, so one is repeated.
            self.on_ack(self._members[0], self._members[0].acked)

    def _drop_unwanted(self, wanted: list[str], recorded: list[ReplicaLink], now_ms: float) -> None:
        for link in [x for x in self._links.values() if x.address not in wanted and x not in recorded]:
            self._drop(link)
            if link.hello is not None and link.hello.leaving:
                self._choice.on_failed(link.address, Failure.REFUSED, "it is draining", now_ms)

    def _link_to(self, address: str) -> ReplicaLink:
        link = self._links.get(address)
        if link is None:
            link = self._links[address] = self._dial(address)
            self._choice.on_dialled(address)
        elif link.hello is not None and not link.serial and self._parts:
            link.serial = self._serial = self._serial + 1
            request = WriteState(self._actor_id, self._rank, link.serial, self._is_on_disk(link), size_of(self._parts))
            self.effects += (c.Send(link, request), c.SendParts([link], self._parts.copy(), self._number))
            self._writing = [*self._writing, link]
        return link

    def _drop(self, link: ReplicaLink) -> None:
        self._close(link)
        del self._links[link.address]
        self._writing = [each for each in self._writing if each is not link]
        self._choice.on_closed(link.address)

    def _is_on_disk(self, link: ReplicaLink) -> bool:
        return self._to_disk and link.hello is not None and link.hello.has_disk

    def _propose(self, links: list[ReplicaLink]) -> None:
        self._enter(Phase.RECORDING)
        self._proposed = links
        members = tuple(
            Member(x.hello.node_id, x.hello.address, x.copy_id, x.serial, self._is_on_disk(x)) for x in links if x.hello
        )
        self.effects.append(c.WriteRecord(ReplicaSet(VERSION, self._rank, members, self._serial + 1)))

    def _note_shortfall(self, plan: Plan, now_ms: float) -> None:
        self.shortfall = plan.shortfall or self.shortfall
        # A further attempt at a replica looks like success until it is refused, so only a steady writer has recovered.
        is_steady = plan.enough and self.phase is Phase.STEADY
        if is_steady and plan.exposed != self._exposed and self._adviser.hello and not self._adviser.closed:
            self._exposed = plan.exposed
            self.effects.append(c.Send(self._adviser, WatchCandidates(plan.exposed)))
        if plan.enough and not plan.shortfall and not self._adviser.closed:
            if is_steady:
                self._short_since_ms = None
                self._warned.clear()
            return
        if self._short_since_ms is None:
            self._short_since_ms = now_ms
        is_due = now_ms - self._short_since_ms >= c.WARNING_MS or (is_steady and self._choice.lacks_room)
        calls = "its calls go on" if self._may_finish or plan.enough else "its calls wait"
        kind = (plan.shortfall.partition(" (")[0], calls)
        if plan.shortfall and is_due and kind not in self._warned:
            self._warned.add(kind)
            actor = short_object(self._actor_id)
            self.effects.append(c.Warn(f"the state of durable actor {actor}: {plan.shortfall}; {calls}"))
        if not self._has_timer:
            self._has_timer = True
            self.effects.append(c.SetTimer(REPLAN_MS))
