"""The active network, disk and memory faults of a cluster.

Role: pure. A run has a list of `Condition`s; `Conditions` computes their effect on one member or a pair.

Members are heads and nodes, by name ("head 0", "node 2"). A process belongs to its node. An unnamed process (a user's
script, the harness) is affected only by conditions that apply to all peers.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal, NamedTuple

import msgspec

ANYBODY = ""

What = Literal["cut", "late", "lossy", "full-disk", "short-memory"]


class Condition(msgspec.Struct, frozen=True):
    """One active fault."""

    what: What
    member: str
    other: str = ANYBODY
    """The peer, for a connection fault."""
    leaving: bool = True
    """Applies to data that the member sends."""
    arriving: bool = True
    """Applies to data that the member receives."""
    amount: float = 0.0
    """`late`: milliseconds. `lossy`: the fraction of writes."""
    icmp: str = ""
    """`cut`: the ICMP error that senders get, a key of `firewall.ICMP_ERRORS`. Without a firewall they get none."""


class Way(NamedTuple):
    """The effect on data sent from one member to another."""

    cut: bool = False
    late_ms: float = 0.0
    lost: float = 0.0
    icmp: str = ""


CLEAR = Way()


class Conditions:
    """Evaluates a list of conditions."""

    def __init__(self, held: Sequence[Condition] = ()) -> None:
        self._held = held

    def __bool__(self) -> bool:
        return bool(self._held)

    def way(self, sender: str, receiver: str) -> Way:
        """The effect on data from `sender` to `receiver`."""
        if sender == receiver:
            return CLEAR
        found = CLEAR
        for each in self._held:
            if not _meets(each, sender, receiver):
                continue
            if each.what == "cut":
                found = found._replace(cut=True, icmp=each.icmp or found.icmp)
            elif each.what == "late":
                found = found._replace(late_ms=found.late_ms + each.amount)
            elif each.what == "lossy":
                found = found._replace(lost=max(found.lost, each.amount))
        return found

    def holds(self, what: What, member: str) -> bool:
        """Whether the member has this condition."""
        return any(each.what == what and each.member == member for each in self._held)


def _meets(condition: Condition, sender: str, receiver: str) -> bool:
    if condition.leaving and condition.member == sender and condition.other in (ANYBODY, receiver):
        return True
    return condition.arriving and condition.member == receiver and condition.other in (ANYBODY, sender)
