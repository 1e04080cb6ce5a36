"""Raft's timeouts, derived from measured delays.

Role: logic. `Timing` gives the values for a fast network and disk; measurements only lengthen them.

| timeout | follows |
| --- | --- |
| a follower waits for its leader | recent gaps between the leader's messages |
| a candidate waits for votes | the pre-vote's round trip and the sync time; grows with each failed campaign |
| a leader waits for a majority | recent gaps between acknowledgements, and the round trip of its election |
| leadership transfer, snapshot chunks | the time to commit an entry |

Heartbeats continue during a background sync, so a slow disk does not delay the detection of a dead leader. Unanswered
pre-votes do not back off, so an outage does not delay the election that follows it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from ftray.gcs.sync_policy import SyncPolicy

if TYPE_CHECKING:
    from ftray.gcs.raft.shell import Timing

HALF_LIFE_MS = 10_000.0
GAP_STEP_MS = 40.0
GAP_MAX_MS = 1_000.0
SAMPLE_MAX_MS = 3_000.0
"""A longer round trip or commit was delayed by an outage, and predicts nothing."""
BACKOFF_MAX = 8.0
HUNG_SYNC_MS = 2_000.0


class PeakGap:
    """The longest recent silence. It decays, and one sample can only about double it: one pause is not a slow link."""

    def __init__(self) -> None:
        self._peak_ms = 0.0
        self._at_ms = 0.0

    def value_ms(self, now_ms: float) -> float:
        return float(self._peak_ms * 0.5 ** (max(0.0, now_ms - self._at_ms) / HALF_LIFE_MS))

    def add(self, gap_ms: float, now_ms: float) -> None:
        value_ms = self.value_ms(now_ms)
        if gap_ms > value_ms:
            self._peak_ms = min(gap_ms, 2 * value_ms + GAP_STEP_MS, GAP_MAX_MS)
            self._at_ms = now_ms


class Timeouts:
    """One replica's measurements, and the timeouts that follow from them."""

    def __init__(self, timing: Timing, syncs: SyncPolicy) -> None:
        self.timing = timing
        self.leader_gaps = PeakGap()
        self.ack_gaps = PeakGap()
        self._syncs = syncs
        self._round_trip_ms = 0.0
        self._commit_ms = 0.0
        self._backoff = 0.0
        """0 until this replica takes part in a campaign; then it doubles with each term that has no leader."""

    def on_round_trip(self, elapsed_ms: float) -> None:
        self._round_trip_ms = min(max(0.0, elapsed_ms), SAMPLE_MAX_MS)

    def on_commit(self, elapsed_ms: float) -> None:
        self._commit_ms = min(max(0.0, elapsed_ms), SAMPLE_MAX_MS)

    def on_campaign(self) -> None:
        """This replica campaigns or votes in a new term."""
        self._backoff = min(max(1.0, 2 * self._backoff), BACKOFF_MAX)

    def on_leader_works(self) -> None:
        """The election is over, and its measurements expire."""
        self._backoff = self._round_trip_ms = 0.0

    def silence_ms(self, now_ms: float) -> float:
        """How long a leader may be silent before this replica supports another candidate."""
        return max(self.timing.election_min_ms, 1.5 * self.leader_gaps.value_ms(now_ms))

    def campaign_ms(self) -> tuple[float, float]:
        """The range of time that network and disks add to an attempt at an election."""
        needed_ms = self._round_trip_ms + (self._syncs.last_ms if self._backoff else 0.0)
        return needed_ms, needed_ms + min(needed_ms * self._backoff, SAMPLE_MAX_MS)

    def election_ms(self, now_ms: float) -> tuple[float, float]:
        """The range from which an election timeout is drawn."""
        silence_ms, (least_ms, most_ms) = self.silence_ms(now_ms), self.campaign_ms()
        return silence_ms + least_ms, silence_ms + most_ms + self.timing.election_max_ms - self.timing.election_min_ms

    def step_down_ms(self, now_ms: float) -> float:
        """How long a leader goes on without an answer from a majority."""
        return max(self.timing.fallback_ms, 4 * self.ack_gaps.value_ms(now_ms)) + 2 * self.campaign_ms()[1]

    def replication_ms(self, now_ms: float) -> float:
        """The expected time for a round trip with a sync at both ends."""
        return max(self._commit_ms, 2 * self._syncs.last_ms, 2 * self._syncs.running_ms(now_ms))

    def is_disk_hung(self, now_ms: float) -> bool:
        """Whether the sync in progress is so late that the other heads should go on without this one."""
        return self._syncs.running_ms(now_ms) > HUNG_SYNC_MS + 2 * self._syncs.last_ms
