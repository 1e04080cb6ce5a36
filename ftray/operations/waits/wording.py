"""Phrases that an owner's own reasons share with the explanations of the whole cluster.

Role: pure.
"""

from __future__ import annotations

from collections.abc import Iterable

from ftray.base.ids import BUNDLE, group_among, plain_resource, short


def with_reason(name: str, reason: str) -> str:
    return f"{name}, {reason}" if reason.startswith(("running", "queued")) else f"{name}, which {reason}"


def amounts(resources: Iterable[tuple[str, float]]) -> str:
    """Names the resources of a placement group as the program does."""
    given = dict(resources)
    plain = {plain_resource(name): amount for name, amount in given.items()}
    group_id = group_among(given)
    if group_id and len(plain) > 1:
        plain.pop(BUNDLE, None)
    text = ", ".join(_amount(name, amount) for name, amount in plain.items()) or "nothing"
    return f"{text} in placement group {short(group_id)}" if group_id else text


def _amount(name: str, amount: float) -> str:
    if name == "memory" and amount >= 1 << 20:
        return f"{amount / (1 << 20):,.0f} MiB of memory"
    return f"{amount:g} {name}"
