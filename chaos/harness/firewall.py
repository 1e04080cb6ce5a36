"""Firewall rules that break the network between namespaces: drops, ICMP errors and packet loss.

Role: pure. The rules filter at the receiver. A filter at the sender would fail its system calls, which a broken network
does not do. ICMP itself always passes, so that the errors reach the sender.
"""

from __future__ import annotations

from collections.abc import Iterable

DROP = "drop"
ICMP_ERRORS = {error: f"reject with icmpx {error}" for error in ("host-unreachable", "port-unreachable")}
"""Actions by name. `connect` reports "port-unreachable" as ECONNREFUSED, like a port on which nothing listens."""


def loss(share: float) -> str:
    """The action that drops a random share of the packets, from 0 to 1."""
    return DROP if share >= 1 else f"numgen random mod 1000 < {int(share * 1000)} drop"


def ruleset(rules: Iterable[tuple[str, str]]) -> str:
    """Input for `nft -f` that atomically replaces the earlier rules. A rule is a sender's address and an action."""
    lines = [
        f"{'ip6' if ':' in sender else 'ip'} saddr {sender} meta l4proto {{ tcp, udp }} {action}"
        for sender, action in rules
    ]
    return "\n".join(
        [
            "add table inet faults",
            "flush table inet faults",
            "table inet faults {",
            "chain input {",
            "type filter hook input priority 0",
            *lines,
            "}",
            "}",
            "",
        ]
    )
