"""Messages between the GCS and raylets about placement groups.

Role: pure data, a part of the union in `messages.py`. A raylet answers with commands such as `BundlesPrepared`.
"""

from ftray.base.wire.values import Message


class PrepareBundles(Message, tag=74):
    """To a raylet: reserve the resources of these bundles, keyed by index. Idempotent."""

    group_id: bytes
    attempt: int
    bundles: dict[int, dict[str, float]]


class CommitBundles(Message, tag=75):
    """To a raylet: make this attempt's reservation available. Idempotent."""

    group_id: bytes
    attempt: int


class ReturnBundles(Message, tag=76):
    """To a raylet: release this attempt's reservation and stop the work in it. Idempotent."""

    group_id: bytes
    attempt: int
    reason: str
    preempted: bool = False
    """The group still exists, so tasks that cannot be retried finish first."""


class BundlesHeld(Message, tag=77):
    """From a raylet that has connected or reconnected: the groups and attempts for which it holds bundles."""

    held: tuple[tuple[bytes, int], ...]
    actors: tuple[tuple[bytes, int], ...] | None = None
    """The actor incarnations that it hosts, or whose end it is still reporting. None if it reports only bundles."""


GroupMessage = PrepareBundles | CommitBundles | ReturnBundles | BundlesHeld
