"""Messages about fencing a lease, after which its worker starts none of its tasks (`store/scoreboard.py`).

Role: pure data, a part of the union in `messages.py`. They concern only leases that were granted as `fenceable`.
"""

from ftray.base.wire.values import Count, Message


class LeaseBegins(Message, tag=265):
    """On a task channel: the following pushes belong to this lease, and are numbered from 1."""

    lease_id: int


class FenceLease(Message, tag=266):
    """Sent by a lease's owner to the worker's raylet. It also shows that the owner responds. Reply: `LeaseFenced`."""

    request: int
    worker_id: bytes
    lease_id: int


class LeaseFenced(Message, tag=267):
    """To the lease's owner, from the raylet or the worker. Payload: the frames of replies that may be unsent."""

    request: int
    """0 if the owner has not asked."""
    lease_id: int
    started: Count | None = None
    """No push with a higher number has started, or ever will. None: the lease is unknown, or its node unreachable."""
    is_revoked: bool = False
    """Others have its resources now. The node grants the owner nothing until it sends `FenceLease`."""
    has_ended: bool = False
    """The lease's worker has died or retired."""
    was_idle: bool = False
    """In a reply: no task was running."""


class SettleLease(Message, tag=268):
    """Sent by a raylet to the worker of a fenced lease. The worker answers `LeaseSettled` when it runs no task and has
    written all replies."""

    lease_id: int


class LeaseSettled(Message, tag=269):
    lease_id: int


FenceMessage = LeaseBegins | FenceLease | LeaseFenced | SettleLease | LeaseSettled
