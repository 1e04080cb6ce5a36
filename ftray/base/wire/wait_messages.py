"""Messages about why work waits, between a raylet and its drivers and workers.

Role: pure data, a part of the union in `messages.py`.
"""

from ftray.base.wire.values import Count, Message


class ExplainWaits(Message, tag=280):
    """Asks the raylet why objects are not ready. It answers within `patience_ms`, with what it knows by then."""

    request: int
    producers: tuple[tuple[bytes, bytes, bytes], ...]
    """For each object: its task's id, and the node and id of its owner."""
    patience_ms: Count


class WaitsExplained(Message, tag=281):
    request: int
    explanations: list[list[str]]
    """The lines for each object; none if nothing is known."""


class CheckForDeadlock(Message, tag=282):
    """From a worker that has long waited without a timeout. There is no answer."""


WaitMessage = ExplainWaits | WaitsExplained | CheckForDeadlock
