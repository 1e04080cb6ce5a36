"""Messages between a driver or worker and its raylet about the liveness of other drivers and workers.

Role: pure data, a part of the union in `messages.py`.
"""

from ftray.base.wire.values import Message


class CheckLiveness(Message, tag=86):
    """From a client whose connection to this process broke or failed: is it dead? Answered at once and, if the process
    is alive, again when it dies.
    """

    worker_id: bytes
    endpoint: str


class LivenessReply(Message, tag=87):
    """`state` is a state from `owner/references/failure_detector.py`; `why` is the cause of death."""

    worker_id: bytes
    state: int
    why: str = ""
    endpoint: str = ""
    """The current endpoint of a live process; its successor may be elsewhere. Empty while that is pending."""


LivenessMessage = CheckLiveness | LivenessReply
