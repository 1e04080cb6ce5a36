"""The active network, disk and memory faults of a cluster.

Role: pure. A run has a list of `Condition`s; `Conditions` computes their effect on one member or a pair.

Members are heads and nodes, by name ("head 0", "node 2"). A process belongs to its node. An unnamed process (a user's
script, the harness) is affected only by conditions that apply to all peers.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal, NamedTuple

import msgspec

ANY_MEMBER = ""

ICMP_ERRORS = ("host-unreachable", "port-unreachable")
ConditionKind = Literal["cut", "late", "lossy", "full-disk", "short-memory"]


class Condition(msgspec.Struct, frozen=True):
    """One active fault."""

    what: ConditionKind
    member: str
    other: str = ANY_MEMBER
    """The peer, for a connection fault."""
    leaving: bool = True
    """Applies to data that the member sends."""
    arriving: bool = True
    """Applies to data that the member receives."""
    amount: float = 0.0
    """The delay in milliseconds for `late`, or the fraction of writes for `lossy`."""
    icmp: str = ""
    """The ICMP error that senders get in a `cut`, one of `ICMP_ERRORS`. Without a firewall they get none."""


class PathState(NamedTuple):
    """The effect on data sent from one member to another."""

    cut: bool = False
    delay_ms: float = 0.0
    lost: float = 0.0
    icmp: str = ""


CLEAR = PathState()


class Conditions:
    """Evaluates a list of conditions."""

    def __init__(self, held: Sequence[Condition] = ()) -> None:
        self._held = held

    def __bool__(self) -> bool:
        return bool(self._held)

    def path(self, sender: str, receiver: str) -> PathState:
        """The effect on data from `sender` to `receiver`."""
        if sender == receiver:
            return CLEAR
        found = CLEAR
        for each in self._held:
            if not _applies(each, sender, receiver):
                continue
            if each.what == "cut":
                found = found._replace(cut=True, icmp=each.icmp or found.icmp)
            elif each.what == "late":
                found = found._replace(delay_ms=found.delay_ms + each.amount)
            elif each.what == "lossy":
                found = found._replace(lost=max(found.lost, each.amount))
        return found

    def holds(self, what: ConditionKind, member: str) -> bool:
        return any(each.what == what and each.member == member for each in self._held)


def _applies(condition: Condition, sender: str, receiver: str) -> bool:
    if condition.leaving and condition.member == sender and condition.other in (ANY_MEMBER, receiver):
        return True
    return condition.arriving and condition.member == receiver and condition.other in (ANY_MEMBER, sender)
