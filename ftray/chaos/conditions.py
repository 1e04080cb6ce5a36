"""What is wrong with the network and the disks of a cluster now: who can't hear whom, whose disk is full.

Role: pure. A run has a list of `Condition`s; `Conditions` answers what they come to for two members, or for one.

Members are heads and nodes, by name ("head 0", "node 2"); a process is of its node. Whoever has no name (a program of
the user's, the harness) is nobody's member, and is met only by what holds towards everybody.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal, NamedTuple

import msgspec

ANYBODY = ""

What = Literal["cut", "late", "lossy", "full-disk", "short-memory"]


class Condition(msgspec.Struct, frozen=True):
    """One thing that is wrong."""

    what: What
    member: str
    other: str = ANYBODY
    """Of a connection: the other end."""
    leaving: bool = True
    """It holds for what the member sends."""
    arriving: bool = True
    """It holds for what is sent to it."""
    amount: float = 0.0
    """`late`: milliseconds. `lossy`: the share of what is written."""
    icmp: str = ""
    """`cut`: the ICMP error that senders get, a key of `firewall.ICMP_ERRORS`. Without a firewall they get none."""


class Way(NamedTuple):
    """What happens to bytes on their way from one to another."""

    cut: bool = False
    late_ms: float = 0.0
    lost: float = 0.0
    icmp: str = ""


CLEAR = Way()


class Conditions:
    """See the module."""

    def __init__(self, held: Sequence[Condition] = ()) -> None:
        self._held = held

    def __bool__(self) -> bool:
        return bool(self._held)

    def way(self, sender: str, receiver: str) -> Way:
        """From a member to another."""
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
        """Whether this is wrong with a member itself."""
        return any(each.what == what and each.member == member for each in self._held)


def _meets(condition: Condition, sender: str, receiver: str) -> bool:
    if condition.leaving and condition.member == sender and condition.other in (ANYBODY, receiver):
        return True
    return condition.arriving and condition.member == receiver and condition.other in (ANYBODY, sender)
