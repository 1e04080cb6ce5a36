"""Numbers the processes that have had one owner id. A higher generation supersedes a lower one.

Role: pure. A node restarts a crashed owner without asking anyone, so a node that is cut off may do that while its
record replica takes over. The takeover must be higher than any such restart, in generations and in attempt numbers.
"""

from __future__ import annotations

_RESTARTS = 1 << 20


def after_crash(generation: int) -> int:
    return generation + 1


def after_takeover(generation: int) -> int:
    return (generation // _RESTARTS + 1) * _RESTARTS


def attempts_skipped(generation: int) -> int:
    """More attempts of a task than earlier generations can have started since they recorded it."""
    return 1 << 10 if generation % _RESTARTS else 1 << 16
