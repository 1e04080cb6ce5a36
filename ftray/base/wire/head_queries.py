"""The queries that a replicated head answers itself (`gcs/raft_host.py`), for `ftray heads`.

Role: pure data. `queries.py` has the rules.
"""

from __future__ import annotations

from typing import Any, TypedDict

from ftray.base.wire.queries import NodeQuery


class Transferred(TypedDict):
    leader: str
    took_ms: float


class GetHeadStatus(NodeQuery[dict[str, Any]]):
    """`RaftReplica.status()`, with the keys `heads`, `guests`, `pid` and `why_no_leader`."""

    what = "heads"


class TransferLeadership(NodeQuery[Transferred]):
    what = "transfer"
    to: str = ""
    """A member's endpoint or the start of its id. By default the leader chooses."""


class AddHead(NodeQuery[dict[str, Any]]):
    """Adds a head that waits for it. The answer is empty."""

    what = "add"
    endpoint: str
    replaces: str = ""


class RemoveHead(NodeQuery[dict[str, Any]]):
    """The answer is empty."""

    what = "remove"
    endpoint: str
