"""Fences a durable actor's earlier writers, and fetches its state.

Role: pure; `client.py` has the effects. It works in rounds: read the record, ask the replicas that it names, and fetch
the newest copy. One replica is enough, because a commit is acknowledged only once all have it.

Rule: the reader gives up only if each replica is dead or has said that it has no readable copy, and the record is still
the same afterwards. Otherwise it waits.

A replica that has run since the record was written has every acknowledged commit, so the reader gives the others only
`OTHERS_MS` more. A copy that a restarted head has read from its file could be an old one that someone has put back. So
if there are only such copies, the reader waits until every link has answered or failed.
"""

from __future__ import annotations

import enum
from math import inf
from typing import Final

from ftray.base.backoff import Backoff
from ftray.base.ids import short, short_object
from ftray.base.wire.messages import Message
from ftray.base.wire.state_replica_messages import PeekState, ReadState, ReplicaHello, StateFound, StatePart
from ftray.features.durable.replication import client as c
from ftray.features.durable.replication.choice import Failure
from ftray.features.durable.replication.client import Outcome, ReplicaLink
from ftray.features.durable.replication.copies import SUPERSEDED, is_current
from ftray.features.durable.replication.parts import Part
from ftray.gcs.state.replica_records import VERSION, Member, ReplicaSet

OTHERS_MS = 50.0
"""How long the reader waits for other replicas, which may be nearer, once one has a copy that is certainly current."""
PAUSE_MS = Backoff(20.0, 500.0)


class Phase(enum.Enum):
    READING_RECORD = enum.auto()
    ASKING = enum.auto()
    PAUSED = enum.auto()
    FETCHING = enum.auto()
    CHECKING_NODES = enum.auto()
    WAITING = enum.auto()
    ENDED = enum.auto()


TRANSITIONS: Final[dict[Phase, dict[Phase, str]]] = {
    Phase.READING_RECORD: {Phase.ASKING: "it names replicas", Phase.ENDED: "no state, lost, unreadable or superseded"},
    Phase.ASKING: {
        Phase.FETCHING: "a copy is current",
        Phase.PAUSED: "a copy is current, for a backup",
        Phase.CHECKING_NODES: "no copy is current",
        Phase.ENDED: "fenced",
    },
    Phase.PAUSED: {Phase.FETCHING: "resumed", Phase.ASKING: "its source failed", Phase.ENDED: "fenced"},
    Phase.FETCHING: {Phase.ASKING: "its source failed", Phase.ENDED: "last part, or fenced"},
    Phase.CHECKING_NODES: {Phase.WAITING: "a copy may turn up", Phase.READING_RECORD: "all copies are gone"},
    Phase.WAITING: {Phase.READING_RECORD: "next round"},
    Phase.ENDED: {},
}


class StateReader(c.StateClient[Phase]):
    """Fetches an actor's state. Without a rank it fences nobody: the writer goes on, and the copy has at least the
    commits that were done when the reader began. With `pauses` it also pauses the commits, and fetches only after
    `resume`."""

    def __init__(self, actor_id: bytes, local: str, rank: bytes, node_id: bytes, pauses: bool = False) -> None:
        super().__init__(TRANSITIONS, actor_id, local, rank)
        self.waits_for = "its state replicas have not answered"
        self.has_paused = False
        """Whether the reader has found a copy in this round while the commits were paused."""
        self.parts: list[Part] = []
        self._node_id = node_id
        self._pauses = pauses
        self._replicas = ReplicaSet(VERSION, b"", (), 0)
        """The record of this round. It has no members before the first."""
        self._links: list[ReplicaLink] = []
        self._answers: dict[ReplicaLink, StateFound] = {}
        self._silent: dict[str, str] = {}
        """Why these addresses gave no answer in this round."""
        self._fates: list[str] = []
        """What became of the first members' copies, which are gone for good."""
        self._source: ReplicaLink | None = None
        self._awaits_others = False
        self._pause_ms = PAUSE_MS.first
        self._warn_ms = inf

    def start(self, now_ms: float) -> None:
        self._warn_ms = now_ms + c.WARNING_MS
        self.effects.append(c.ReadRecord())

    def on_timer(self, now_ms: float) -> None:
        if self.phase is Phase.WAITING:
            self._read_record()
        elif self._awaits_others:
            self._awaits_others = False
            if self._has_live_copy():
                self._choose_source()

    # --- the record --------------------------------------------------------------------------------------------------

    def _read_record(self) -> None:
        self._enter(Phase.READING_RECORD)
        self.effects.append(c.ReadRecord())

    def on_unreadable(self, error: str, now_ms: float) -> None:
        self._end(Outcome([], error=error))

    def on_record(self, replicas: ReplicaSet | None, now_ms: float) -> None:
        if replicas is not None and self._rank and replicas.rank > self._rank:
            self._end(Outcome([], error=SUPERSEDED, fenced=True))
        elif replicas is None and self._replicas.members:
            self._end(Outcome([], error="the actor has ended", fenced=True))
        elif replicas is None or not replicas.members:
            self._end(Outcome([]))
        elif replicas == self._replicas and len(self._fates) == len(replicas.members):
            self._end(Outcome([], error=self._explain_loss()))
        else:
            self._enter(Phase.ASKING)
            self._replicas = replicas
            self._answers = {}
            self._silent = {}
            self._fates = []
            self.has_paused = False
            addresses = [*map(self._address, replicas.members), *(self.heads if self._is_on_disk else ())]
            self._links = [self._dial(each) for each in dict.fromkeys(addresses)]

    @property
    def _is_on_disk(self) -> bool:
        return any(each.on_disk for each in self._replicas.members)

    def _address(self, member: Member) -> str:
        return self._local if member.node_id == self._node_id else member.address

    # --- the replicas' answers ---------------------------------------------------------------------------------------

    def on_ack(self, link: ReplicaLink, number: int) -> None:
        """A reader gets these only as answers to the shell's pings."""

    def _on_reply(self, link: ReplicaLink, message: Message, payload: bytes | bytearray, now_ms: float) -> None:
        if type(message) is ReplicaHello and link.hello is None:
            link.hello = message
            self._request(link, fetch=False)
        elif type(message) is StateFound:
            self._answers[link] = message
            self._review_answers()
        elif type(message) is StatePart and link is self._source:
            self.parts.append((message.flags, payload))
            if message.number:
                self._end(Outcome(self.parts, self._is_on_disk))

    def on_failed(self, link: ReplicaLink, failure: Failure, reason: str, now_ms: float) -> None:
        self._close(link)
        if link is self._source:
            self._enter(Phase.ASKING)
            self._source = None
            self.parts = []
        self._answers.pop(link, None)
        self._silent[link.address] = reason
        self._review_answers()

    def _request(self, link: ReplicaLink, fetch: bool) -> None:
        actor_id = self._actor_id
        rank = self._rank
        request = ReadState(actor_id, rank, fetch) if rank else PeekState(actor_id, fetch, self._pauses)
        self.effects.append(c.Send(link, request))

    def _current(self) -> list[ReplicaLink]:
        return [link for link, x in self._answers.items() if is_current(x.copy_id, (x.rank, x.serial), self._replicas)]

    def _has_live_copy(self) -> bool:
        """Whether a current copy is on a node that the record names. A restarted node has another id."""
        node_ids = {member.node_id for member in self._replicas.members}
        return any(link.hello is not None and link.hello.node_id in node_ids for link in self._current())

    def _review_answers(self) -> None:
        if self.phase is not Phase.ASKING:
            return
        is_complete = all(link.closed or link in self._answers for link in self._links)
        if is_complete and self._current():
            self._choose_source()
        elif is_complete:
            self._enter(Phase.CHECKING_NODES)
            self._awaits_others = False
            for link in self._links:
                self._close(link)
            self.effects.append(c.ReadNode(self._replicas.members[0].node_id))
        elif self._has_live_copy() and not self._awaits_others:
            self._awaits_others = True
            self.effects.append(c.SetTimer(OTHERS_MS))

    def _choose_source(self) -> None:
        def newest(link: ReplicaLink) -> tuple[bytes, int, bool]:
            return self._answers[link].rank, self._answers[link].number, link.address == self._local

        self._awaits_others = False
        self._source = max(self._current(), key=newest, default=None)
        if self._source is not None and self._pauses:
            self._enter(Phase.PAUSED)
            self.has_paused = True
        elif self._source is not None:
            self._enter(Phase.FETCHING)
            self._request(self._source, fetch=True)

    def resume(self, now_ms: float) -> None:
        """Ends the pause, and fetches the copy as it was then."""
        self._pauses = False
        if self.phase is Phase.PAUSED:
            for link in self._links:
                if link is not self._source:
                    self._close(link)
                    self._answers.pop(link, None)
            assert self._source is not None
            self._enter(Phase.FETCHING)
            self._request(self._source, fetch=True)

    # --- a round without a copy --------------------------------------------------------------------------------------

    def on_node(self, is_alive: bool, now_ms: float) -> None:
        """Finds out, for one member after the other, whether its copy is gone for good."""
        member, *rest = self._replicas.members[len(self._fates) :]
        is_gone, fate = self._fate(member, is_alive)
        fate = f"node {short(member.node_id)} {fate}"
        if not is_gone:
            self._wait(fate, now_ms)
            return
        self._fates.append(fate)
        if rest:
            self.effects.append(c.ReadNode(rest[0].node_id))
        else:
            self._read_record()

    def _fate(self, member: Member, is_alive: bool) -> tuple[bool, str]:
        """Whether the member's copy is gone for good, and the words that say what became of it."""
        answers = [(link.hello, found) for link, found in self._answers.items() if link.hello is not None]
        problem = next((found.problem for _, found in answers if found.problem), "")
        own = [found for hello, found in answers if hello.node_id == member.node_id]
        if not own and member.on_disk and not is_alive:  # The head may have been restarted, and have another id.
            own = [found for hello, found in answers if hello.address == member.address and hello.has_disk]
            if not own and (silence := self._silent_head(member)):
                return False, f"had it on disk, but {silence}"
        if own:
            return True, f"has no current copy: {own[0].problem}" if own[0].problem else "has no current copy"
        if is_alive:
            return False, f"has it, but {self._silent.get(self._address(member), 'another node is at its address')}"
        return True, f"is dead, and {problem}" if problem and member.on_disk else "is dead"

    def _silent_head(self, member: Member) -> str:
        """Names a head that may have this member's file and has not answered, with the reason. Empty if none."""
        for address in [member.address] if member.address in self.heads else self.heads:
            if address in self._silent:
                return f"{address.removeprefix('tcp:')}: {self._silent[address]}"
        return ""

    def _wait(self, why: str, now_ms: float) -> None:
        self._enter(Phase.WAITING)
        self.waits_for = why
        self._pause_ms = PAUSE_MS.after(self._pause_ms)
        if self._rank and now_ms >= self._warn_ms:
            self._warn_ms = inf
            self.effects.append(c.Warn(f"durable actor {short_object(self._actor_id)} waits for its state: {why}"))
        self.effects.append(c.SetTimer(self._pause_ms))

    def _explain_loss(self) -> str:
        fates = "; ".join(self._fates)
        if self._is_on_disk:
            return (
                f"all its copies were lost or cannot be read ({fates}). It is not started from an empty or earlier "
                "state: repair the file, or kill the actor and restore a backup"
            )
        return (
            f"the state of this durable actor is lost, because all its copies were lost at once ({fates}). It is not "
            "started from an empty or earlier state: create a new actor"
        )
