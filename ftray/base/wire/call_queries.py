"""Queries with which a caller gets a permit at an actor for a retried call (`worker/actor_host/permits.py`).

Role: pure data. A caller numbers its permits, because a query may arrive twice.
"""

from __future__ import annotations

from ftray.base.wire.peer_messages import PeerQuery


class AskCallPermit(PeerQuery):
    """Answered when the caller may send one retry. A worker whose actor has not been created refuses it."""

    what = "ask_call_permit"
    number: int


class EndCallPermit(PeerQuery):
    """The caller has the reply to the call of this permit, or has not used the permit."""

    what = "end_call_permit"
    number: int
