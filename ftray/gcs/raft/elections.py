"""Pre-vote: a replica campaigns only when a majority would vote for it.

Role: logic around an engine; the replica supplies time and randomness.

Rules
- When the election timeout expires or the link to the leader closes, the replica requests pre-votes, which change no
  state at its peers. Only a majority of them starts a real election with a new term. So a partitioned replica rejoins
  without deposing a working leader.
- A replica grants a pre-vote to a peer whose log is at least as up to date, unless it has a live leader itself.
- A closed link to the leader most likely means that its process died. All followers notice at about the same time; each
  waits a short random delay, and retries a few times in case the others have not noticed yet.
- Of two simultaneous requesters, the one with the shorter log or the smaller id withdraws: on a slow network they would
  split the vote. It does so once, because the other may be unable to receive answers.
- Timeouts do not run while this replica's own vote is being synced. Their lengths come from `timeouts.py`.
- An election that the leader requested (it is stopping) needs no pre-vote.

Rejected: injecting the library's `timeout_now` when a link closes (a follower whose own link broke would depose a good
leader); ignoring votes while a leader is live (leadership transfer would need an exception on the wire).
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import TYPE_CHECKING

from ftray.gcs.raft.messages import PreVote, PreVoteRequest
from ftray.gcs.raft.timeouts import Timeouts

if TYPE_CHECKING:
    import random

    from ftray.gcs.raft.library import Engine

LOSS_DELAY_MS = 8.0
"""The longest delay after a link to the leader has closed."""
LOSS_RETRIES = 8
LOSS_RETRY_MS = (4.0, 20.0)
ELECTION_MS = (8.0, 25.0)
"""Time allowed for an election after such a loss; also the wait after granting a pre-vote."""
ATTEMPTS_TIMED = 16
"""Answers to so many earlier attempts still measure the round trip."""
NEVER_MS = float("inf")


class Elections:
    """One replica's pre-votes and election timers."""

    def __init__(
        self,
        engine: Engine,
        rng: random.Random,
        timeouts: Timeouts,
        send: Callable[[bytes, PreVoteRequest | PreVote], object],
    ) -> None:
        self._engine = engine
        self._rng = rng
        self._timeouts = timeouts
        self._asked_ms: dict[int, float] = {}
        """When each recent unanswered attempt began."""
        self._withdrew_for: set[bytes] = set()
        self._term = engine.term
        """The last term in which a leader or a campaign was noticed."""
        self._syncing_vote = False
        self._send = send
        self._last_contact_ms = -NEVER_MS
        self._attempt = 0
        self._asked_term = 0
        """The term in which this attempt began; its pre-votes are void in a later one."""
        self._promises: set[bytes] | None = None
        """Peers that granted a pre-vote in this attempt; None between attempts."""
        self._granted = False
        """A majority has granted: the next tick campaigns."""
        self._lost_at_ms = NEVER_MS
        """When to request pre-votes after the leader's link has closed."""
        self._retries = 0
        self._voters: frozenset[bytes] = frozenset()
        """The other voters."""
        self.votes = False
        """Whether this replica votes."""
        self._term_of_votes = -1
        self._votes_seen: set[bytes] = set()

    def set_voters(self, others: Collection[bytes], votes: bool) -> None:
        self._voters = frozenset(others)
        self.votes = votes

    def next_wake_ms(self) -> float:
        return self._lost_at_ms

    # --- events -------------------------------------------------------------------------------------------------------

    def on_leader_contact(self, now_ms: float, term: int) -> None:
        """The leader of `term`, which is this one or a later one, has sent a message."""
        if term == self._term and self._last_contact_ms > -NEVER_MS:
            self._timeouts.leader_gaps.add(now_ms - self._last_contact_ms, now_ms)
        self._timeouts.on_leader_works()
        self._asked_ms.clear()
        self._withdrew_for.clear()
        self._last_contact_ms = now_ms
        self._term = term
        self._promises = None
        self._granted = False
        self._lost_at_ms = NEVER_MS
        self._retries = 0

    def on_leader_lost(self, now_ms: float) -> None:
        """The link to the leader has closed."""
        self._last_contact_ms = -NEVER_MS
        self._retries = LOSS_RETRIES
        self._lost_at_ms = now_ms + self._rng.uniform(0.0, LOSS_DELAY_MS)

    def has_recent_leader(self, now_ms: float) -> bool:
        """Whether a leader's message arrived recently enough to assume that it is reachable."""
        return now_ms - self._last_contact_ms < 2 * self._timeouts.silence_ms(now_ms)

    def first_vote(self, peer: bytes) -> bool:
        """Whether this is the first vote of a voter in this term. The library counts votes, not voters."""
        if self._term_of_votes != self._engine.term:
            self._term_of_votes = self._engine.term
            self._votes_seen.clear()
        if peer not in self._voters or peer in self._votes_seen:
            return False
        self._votes_seen.add(peer)
        return True

    def plan(self, now_ms: float) -> None:
        """Before each tick: stops the library from campaigning on its own, and requests pre-votes when due."""
        engine = self._engine
        if engine.term != self._term:
            self._term = engine.term
            self._last_contact_ms = -NEVER_MS
            self._withdrew_for.clear()
            self._timeouts.on_campaign()
            self._restart_timers(now_ms)
        if engine.leads:
            self._asked_ms.clear()
            self._promises = None
            self._lost_at_ms = NEVER_MS
            self._granted = False
            return
        if not self.votes:
            if engine.election_due():
                engine.postpone()
            self._lost_at_ms = NEVER_MS
            return
        if self._granted:
            self._granted = False
            self._retry(now_ms, ELECTION_MS)
            return
        if self._syncing_vote or not engine.term_durable:
            self._syncing_vote = not engine.term_durable
            self._restart_timers(now_ms)
        if engine.transferring or not (engine.election_due() or now_ms >= self._lost_at_ms):
            return
        self._lost_at_ms = NEVER_MS
        engine.postpone()
        self._attempt += 1
        self._asked_ms[self._attempt] = now_ms
        self._asked_ms.pop(self._attempt - ATTEMPTS_TIMED, None)
        self._asked_term = engine.term
        self._promises = set()
        request = PreVoteRequest(engine.term, engine.last_index, engine.last_term, self._attempt)
        for peer in sorted(self._voters):
            self._send(peer, request)
        self._count()

    def _restart_timers(self, now_ms: float) -> None:
        """Gives a campaign in progress the time to finish."""
        if not (self._engine.transferring or self._granted):
            self._engine.postpone()
        self._delay_retry(now_ms)

    def _delay_retry(self, now_ms: float) -> None:
        if self._lost_at_ms < NEVER_MS:
            self._lost_at_ms = now_ms + self._draw(ELECTION_MS)

    def _draw(self, delay_ms: tuple[float, float]) -> float:
        least_ms, most_ms = self._timeouts.campaign_ms()
        return self._rng.uniform(delay_ms[0] + least_ms, delay_ms[1] + most_ms)

    def on_request(self, peer: bytes, request: PreVoteRequest, now_ms: float) -> None:
        engine = self._engine
        has_recent_leader = engine.leads or (
            engine.leader is not None and now_ms - self._last_contact_ms < self._timeouts.silence_ms(now_ms)
        )
        theirs = (request.last_term, request.last_index)
        ours = (engine.last_term, engine.last_index)
        granted = request.term >= engine.term and theirs >= ours and not has_recent_leader and not self._granted
        if granted:
            self._delay_retry(now_ms)  # Two simultaneous candidates may both fail.
            outranked = (theirs, peer) > (ours, engine.me.replica_id)
            if self._promises is not None and outranked and peer not in self._withdrew_for:
                self._withdrew_for.add(peer)
                self._promises = None
                self._retry(now_ms, ELECTION_MS)
        self._send(peer, PreVote(engine.term, request.attempt, granted))

    def on_answer(self, peer: bytes, answer: PreVote, now_ms: float) -> None:
        engine = self._engine
        asked_ms = self._asked_ms.pop(answer.attempt, None)
        if asked_ms is not None:
            self._timeouts.on_round_trip(now_ms - asked_ms)
        if answer.term > engine.term:
            # Without a leader, this replica would never learn of that term or get a pre-vote.
            if not engine.leads and now_ms - self._last_contact_ms >= self._timeouts.silence_ms(now_ms):
                engine.observe(answer.term)
                self._promises = None
            return
        if self._promises is None or answer.attempt != self._attempt or self._asked_term != engine.term:
            return
        if answer.granted:
            if peer in self._voters:
                self._promises.add(peer)
                self._count()
        else:
            self._retry(now_ms, LOSS_RETRY_MS)

    def _retry(self, now_ms: float, delay_ms: tuple[float, float]) -> None:
        """After losing the leader: retries a few times before the election timeout."""
        if self._retries > 0 and self._lost_at_ms == NEVER_MS:
            self._retries -= 1
            self._lost_at_ms = now_ms + self._draw(delay_ms)

    def _count(self) -> None:
        if self._promises is not None and len(self._promises) + 1 > (len(self._voters) + 1) / 2:
            self._promises = None
            self._lost_at_ms = NEVER_MS
            self._granted = True
            self._engine.campaign()
