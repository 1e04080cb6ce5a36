"""Decides whether a process that still has a device depends on the leases that wait for that device.

Role: pure. The process cannot end before the tasks that it has submitted. Its *needs* are what these tasks lack, and
the work that they wait for in turn (`raylet/waits/graph.py`). Work that runs has no needs, however
long it takes.

Rule: in doubt there is a dependency, because a missed one is a deadlock. So a need for any device of the same kind
counts: it may be queued behind the waiting lease, or wait for a process on another node that waits for this one.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Set
from typing import NamedTuple

from ftray.base.ids import plain_resource

CPU = "CPU"


class Need(NamedTuple):
    """What a task, actor or bundle that has not started asks for."""

    resources: Mapping[str, float]
    constructor_node: bytes = b""
    """For an actor: the node on which its constructor may be running. What that waits for is unknown."""


class Supply(NamedTuple):
    """The state of the node on which the leases wait."""

    kinds: Set[str]
    """The kinds of devices that the leases wait for."""
    reserved: Set[str]
    """All resources that the waiting workers were granted. They lend their CPUs."""
    available: Mapping[str, float]
    runs_tasks: bool


def names_in(resources: Mapping[str, float]) -> set[str]:
    return {plain_resource(name) for name, amount in resources.items() if amount}


def blocked_resource(needs: Iterable[Mapping[str, float]], supply: Supply) -> str:
    """A needed resource that may become free only when the waiting leases have run, or ''."""
    for need in needs:
        if kinds := names_in(need) & supply.kinds:
            return min(kinds)
        for name, amount in need.items():
            plain = plain_resource(name)
            is_short = amount > supply.available.get(name, amount)
            if is_short and (not supply.runs_tasks or (plain != CPU and plain in supply.reserved)):
                return plain
    return ""
