"""Decides whether the cluster of a node that has no head is gone, or only away.

Role: logic; `raylet/orphaning.py` collects the answers and acts on the verdict.

Rules
- Silence is never evidence, and neither is a refused token or certificate, which may be in the middle of a renewal.
- A closed port is no evidence by itself, because heads with a directory may be restarting.
- Evidence must last for `CONFIRM_MS`: a name may lead to another cluster's machine until it is resolved again.
"""

from __future__ import annotations

import enum
from collections.abc import Sequence

CONFIRM_MS = 2_000.0
STOPPED = "its cluster was stopped"
REPLACED = "its cluster was replaced by another one at the same address"
VANISHED = "its cluster is gone: the only head was a throwaway and has ended, and no other node is left"


class HeadAnswer(enum.Enum):
    """What the last attempt to connect found at a head's address."""

    UNKNOWN = "silence, or an error that proves nothing"
    CLOSED = "nothing listens there"
    FOREIGN = "a process of another cluster"


class ClusterEnd:
    """Judges the answers of one outage."""

    def __init__(self) -> None:
        self._evidence = ""
        self._since_ms = 0.0

    def verdict(self, answers: Sequence[HeadAnswer], closed_is_final: bool, now_ms: float) -> str:
        """Why the cluster is gone, or '' if it may return.

        `closed_is_final` says that the head's state ends with its process, and that no node could still run work.
        """
        evidence = _evidence(answers, closed_is_final)
        if not self._evidence:
            self._since_ms = now_ms
        self._evidence = evidence
        return evidence if now_ms - self._since_ms >= CONFIRM_MS else ""


def _evidence(answers: Sequence[HeadAnswer], closed_is_final: bool) -> str:
    foreign = answers.count(HeadAnswer.FOREIGN)
    none_is_left = HeadAnswer.UNKNOWN not in answers
    if 2 * foreign > len(answers) or (foreign and none_is_left):
        return REPLACED
    return VANISHED if none_is_left and closed_is_final else ""
