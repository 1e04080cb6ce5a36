"""Tells work that kills its nodes from work that was only running when they were lost.

Role: pure. Owners use it for tasks, and the GCS for the constructors of actors. Only nodes that died without notice
count, and only since the work last saved new progress. Each of these is a *doubt* about the latest losses:

- One of the nodes was a spot machine.
- The attempts had run for different times.
- Other nodes died meanwhile, and no work that keeps losing nodes was on them.

Work is *fatal* after `limit` losses without a doubt, or `DOUBT_FACTOR` times as many with one. Its last attempt must be
a *trial*, whose node dies alone and is the first to die unexplained since the attempt before. A trial starts after a
pause, so that losses at a fixed period no longer fit. It runs apart from the trials of the work that was beside it,
which has the same history.

Rejected: a small budget for lost nodes (it fails long tasks on spot machines, and the neighbours of a fatal task).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from zlib import crc32

from msgspec import Struct

from ftray.base.ids import short

DOUBT_FACTOR = 4
SIMILAR_FACTOR = 1.5
SIMILAR_SLACK_MS = 1_000.0
TOGETHER_MS = 250.0
"""Nodes that die within this time of each other were lost as a group."""
NEWS_EARLY_MS = 2_000.0
NEWS_LATE_MS = 70_000.0
"""How long before and after the loss of an attempt its node may be declared dead."""
OTHER_DEATHS_SHARE = 0.25
"""How many unrelated node deaths for each loss are tolerated before they cast doubt on the evidence."""
SERIES_MIN = 3
"""The number of consecutive losses at similar times that explain the deaths of their nodes."""
PAUSE_MAX_MS = 60_000.0
PAUSE_SPREAD_MS = 2_000.0
DEATHS_KEPT = 1_000


class Loss(Struct, frozen=True):
    """An attempt that ended with its node."""

    node_id: bytes
    at_ms: float
    ran_ms: float


class Losses(Struct):
    """The lost attempts of one task or constructor, since it last advanced."""

    attempts: list[Loss] = []
    saved_digest: int | None = None
    """The digest of the latest saved progress. 0 is unknown, and differs from all."""
    lost_digest: int | None = None
    """`saved_digest` at the last loss."""

    def add(self, loss: Loss) -> None:
        if self.saved_digest == 0 or self.saved_digest != self.lost_digest:
            self.attempts.clear()
        self.lost_digest = self.saved_digest = self.saved_digest or None
        self.attempts.append(loss)
        del self.attempts[:-DEATHS_KEPT]


class _Death(Struct, eq=False):
    node_id: bytes
    at_ms: float
    is_spot: bool
    is_announced: bool


class NodeDeaths:
    """The recent deaths of nodes, and what they say about a series of losses. A `limit` of 0 blames no work."""

    def __init__(self) -> None:
        self._deaths: deque[_Death] = deque(maxlen=DEATHS_KEPT)
        self._explained: dict[bytes, None] = {}
        """The nodes on which some work had a series of losses."""

    def on_death(self, node_id: bytes, now_ms: float, is_spot: bool, is_announced: bool) -> None:
        self._deaths.append(_Death(node_id, now_ms, is_spot, is_announced))

    def on_loss(self, losses: Losses, loss: Loss) -> None:
        losses.add(loss)
        series = losses.attempts[-SERIES_MIN:]
        if len(series) == SERIES_MIN and _are_similar(series):
            self._explained.update(dict.fromkeys(each.node_id for each in series))
            while len(self._explained) > DEATHS_KEPT:
                del self._explained[next(iter(self._explained))]

    def time_of_death(self, loss: Loss) -> float | None:
        """When the node of a lost attempt died; None if it is not known to be dead."""
        death = self._death_of(loss)
        return None if death is None else death.at_ms

    def evidence(self, losses: Losses, limit: int, more: int) -> list[Loss] | None:
        """The losses that would show the work to be fatal after `more` further losses of their kind. None if none
        would."""
        if not limit or len(losses.attempts) + more < limit:
            return None
        matched = [(loss, self._death_of(loss)) for loss in losses.attempts]
        counted = [(loss, death) for loss, death in matched if death is not None and not death.is_announced]
        for count, doubts_max in ((limit - more, 0), (limit * DOUBT_FACTOR - more, 1)):
            if count <= 0:
                return []
            if len(counted) >= count and self._doubts(counted[-count:]) <= doubts_max:
                return [loss for loss, _ in counted[-count:]]
        return None

    def verdict(self, losses: Losses, limit: int) -> list[Loss] | None:
        """The losses that show the work to be fatal, if its last attempt was a trial."""
        last = self._death_of(losses.attempts[-1])
        if last is None or last.is_announced:
            return None
        evidence = self.evidence(losses, limit, 0)
        if not evidence or self._unannounced(last.at_ms - TOGETHER_MS, last.at_ms + TOGETHER_MS) != [last]:
            return None
        own = {loss.node_id for loss in evidence}
        since_previous = self._unannounced(evidence[-2:][0].at_ms, last.at_ms)
        if any(death.node_id not in own and death.node_id not in self._explained for death in since_previous):
            return None
        return evidence

    def _doubts(self, counted: Sequence[tuple[Loss, _Death]]) -> int:
        own = [death for _, death in counted]
        meanwhile = self._unannounced(own[0].at_ms - TOGETHER_MS, own[-1].at_ms + TOGETHER_MS)
        others = sum(death not in own and death.node_id not in self._explained for death in meanwhile)
        has_spot = any(death.is_spot for death in own)
        has_other_times = not _are_similar([loss for loss, _ in counted])
        return has_spot + has_other_times + (others > max(1, OTHER_DEATHS_SHARE * len(own)))

    def _unannounced(self, from_ms: float, to_ms: float) -> list[_Death]:
        return [death for death in self._deaths if from_ms <= death.at_ms <= to_ms and not death.is_announced]

    def _death_of(self, loss: Loss) -> _Death | None:
        found = None
        for death in reversed(self._deaths):
            if death.at_ms < loss.at_ms - NEWS_EARLY_MS:
                break
            if death.node_id == loss.node_id and death.at_ms <= loss.at_ms + NEWS_LATE_MS:
                found = death
        return found


def _are_similar(losses: Sequence[Loss]) -> bool:
    times_ms = [loss.ran_ms for loss in losses]
    return max(times_ms) <= SIMILAR_FACTOR * min(times_ms) + SIMILAR_SLACK_MS


def trial_ms(evidence: Sequence[Loss]) -> float:
    """How long an attempt must run to pass its trial."""
    return SIMILAR_FACTOR * max((loss.ran_ms for loss in evidence), default=0.0) + SIMILAR_SLACK_MS


def pause_ms(last: Loss, work_id: bytes) -> float:
    """The pause before a trial. It varies, so that two fatal tasks do not keep killing their nodes at once."""
    share = crc32(work_id + last.node_id) / 2**32
    return min(last.ran_ms / 2, PAUSE_MAX_MS) + SIMILAR_SLACK_MS + share * PAUSE_SPREAD_MS


def describe(what: str, evidence: Sequence[Loss]) -> str:
    """The text of the error."""
    nodes = ", ".join(short(loss.node_id) for loss in evidence)
    times_s = sorted(loss.ran_ms / 1000 for loss in evidence)
    span = " to ".join(dict.fromkeys((f"{times_s[0]:.1f}", f"{times_s[-1]:.1f}")))
    return (
        f"{what} appears to kill the node that runs it, so it is not tried again: {len(evidence)} nodes ({nodes}) died "
        f"without notice, each {span} s after it had started there. Look in the logs of these machines for the cause, "
        "such as a container's memory limit or a failing device driver, and request what it needs, as with `memory=`. "
        "If the machines were preempted, label them with ray.io/market-type=spot, or raise the setting "
        "fatal_node_losses"
    )
