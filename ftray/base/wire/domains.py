"""Failure domains: which nodes are likely to be lost together, and which are not taken away.

Role: pure. A domain follows from what a node registers, so all nodes and heads agree on it without a message.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import lru_cache
from typing import NamedTuple

from ftray.base.ids import HEAD_RESOURCE, host_of

MARKET_LABEL = "ray.io/market-type"
ZONE_LABEL = "ray.io/availability-zone"
SPOT = "spot"
ON_DEMAND = "on-demand"
MACHINE_LABEL = "ftray.io/machine"
"""Names the machine of a node in a container, whose address is its own."""
ENDS_LABEL = "ftray.io/ends-at"
"""When a node's machine is taken away, if that is known from the start: seconds since the epoch."""
_SPOT_NAMES = frozenset((SPOT, "preemptible", "low-priority"))
_STABLE_NAMES = frozenset((ON_DEMAND, "ondemand", "reserved", "regular", "standard", "stable"))


class Domain(NamedTuple):
    machine: str = ""
    zone: str = ""
    is_stable: bool = False
    """A head, or labelled as on demand. A node without the label is neither stable nor spot."""
    is_spot: bool = False
    is_head: bool = False


_shared = lru_cache(4096)(Domain)
"""Each node knows the domains of all, and a simulation has a thousand nodes in one process."""


def market_of(labels: Mapping[str, str]) -> str:
    """SPOT, ON_DEMAND, or '' without a known value. The clouds' own spellings count."""
    value = labels.get(MARKET_LABEL, "").strip().lower().replace("_", "-")
    return SPOT if value in _SPOT_NAMES else ON_DEMAND if value in _STABLE_NAMES else ""


def end_of(labels: Mapping[str, str]) -> float:
    """0 without a valid label."""
    text = labels.get(ENDS_LABEL, "").strip()
    return float(text) if text and re.fullmatch(r"[0-9]{1,12}(\.[0-9]*)?", text) else 0.0


def check_labels(labels: Mapping[str, str]) -> None:
    """Raises ValueError for an end that is no time, which would otherwise have no effect."""
    if labels.get(ENDS_LABEL, "").strip() and not end_of(labels):
        raise ValueError(
            f"the label {ENDS_LABEL} is {labels[ENDS_LABEL]!r}, which is not a time in seconds since the epoch: "
            "write it as `date +%s` does, or leave it out"
        )


def market_warning(labels: Mapping[str, str]) -> str:
    """The warning for an unknown market type. It is allowed, since programs may select nodes by it."""
    if not labels.get(MARKET_LABEL) or market_of(labels):
        return ""
    return (
        f"the label {MARKET_LABEL} is {labels[MARKET_LABEL]!r}, so this node counts as neither spot nor stable: write "
        f"{SPOT!r} or {ON_DEMAND!r}"
    )


def domain_of(endpoint: str, labels: Mapping[str, str], resources: Mapping[str, float]) -> Domain:
    """The failure domain that follows from the fields of a node's record."""
    market = market_of(labels)
    is_head = HEAD_RESOURCE in resources
    machine = labels.get(MACHINE_LABEL) or host_of(endpoint)
    zone = labels.get(ZONE_LABEL, "")
    return _shared(machine, zone, is_head or market == ON_DEMAND, market == SPOT and not is_head, is_head)
