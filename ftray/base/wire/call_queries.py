"""Queries with which a caller gets a turn at an actor for a retried call (`tasks/call_turns.py`).

Role: pure data. A caller numbers its turns, because a query may arrive twice.
"""

from __future__ import annotations

from ftray.base.wire.peer_messages import PeerQuery


class AskCallTurn(PeerQuery):
    """Answered when the caller may send one retry. A worker whose actor has not been created refuses it."""

    what = "ask_call_turn"
    number: int


class EndCallTurn(PeerQuery):
    """The caller has the reply to the call of this turn, or has not used the turn."""

    what = "end_call_turn"
    number: int
