"""The phases of an owner as one node sees it, and the legal changes between them.

Role: pure. `owners.py` is the only code that changes an owner's phase. All state machines of this package use `step`.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping
from typing import Final


class OwnerPhase(enum.Enum):
    ORIGINAL = enum.auto()
    """No successor is known."""
    EXITING = enum.auto()
    """The owner has sent its final records, and is still connected."""
    WAITING = enum.auto()
    """The owner's process has ended. The successor waits for that to be reaped, for a node, or to be needed."""
    STARTING = enum.auto()
    SERVING = enum.auto()
    """The successor runs here."""
    DELEGATED = enum.auto()
    """This node is draining, and has asked another for the successor."""
    REMOTE = enum.auto()
    """The successor is on another node."""
    FENCED = enum.auto()
    """This node was declared dead, so its record replica decides."""
    GONE = enum.auto()


ORIGINAL, EXITING, WAITING, STARTING, SERVING, DELEGATED, REMOTE, FENCED, GONE = OwnerPhase

PENDING: Final = (EXITING, WAITING, STARTING, DELEGATED, FENCED)
"""The owner counts as alive although nothing answers for it. Its peers retry."""
HERE: Final = (EXITING, WAITING, STARTING, SERVING)

_FENCE = {FENCED: "node fenced"}
TRANSITIONS: Final[dict[OwnerPhase, dict[OwnerPhase, str]]] = {
    ORIGINAL: {
        EXITING: "final records",
        WAITING: "crash, takeover or request",
        REMOTE: "announced or claimed",
        GONE: "ended, with nothing held",
        **_FENCE,
    },
    EXITING: {WAITING: "link closed", **_FENCE},
    WAITING: {STARTING: "forked", DELEGATED: "draining", GONE: "not needed, or no node left", **_FENCE},
    STARTING: {SERVING: "ready", WAITING: "died", GONE: "keeps dying", **_FENCE},
    SERVING: {EXITING: "final records", WAITING: "crash", GONE: "ended, with nothing held", **_FENCE},
    DELEGATED: {REMOTE: "confirmed or claimed", WAITING: "its host died", GONE: "reported dead, or lost", **_FENCE},
    REMOTE: {WAITING: "request", ORIGINAL: "its node died", GONE: "reported dead"},
    FENCED: {REMOTE: "taken over", WAITING: "request", ORIGINAL: "left to another node", GONE: "not taken over"},
    GONE: {REMOTE: "announced", WAITING: "request"},
}
"""From each phase: the next ones, and what leads there."""


def step[P: enum.Enum](transitions: Mapping[P, Mapping[P, str]], before: P, after: P) -> P:
    """Returns `after`. Raises AssertionError if the table does not allow the change."""
    if after not in transitions[before]:
        raise AssertionError(f"{before} cannot change to {after.name}. This is a bug in ftray; please report it")
    return after
