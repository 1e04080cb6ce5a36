"""Asks actors for the turns that retried calls wait for (`ownership/call_turns.py`).

Role: shell, under the runtime's lock. A caller asks for its next turn as soon as it has used one, so the actor alone
decides how long a call runs alone.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable
from functools import partial

from ftray.ownership.calls import ActorCalls, TurnState
from ftray.wire.call_queries import AskCallTurn, EndCallTurn
from ftray.wire.reactor import Link
from ftray.worker.rpc.peers import PeerChannel, Peers
from ftray.worker.runtime.state import Runtime


class TurnRequests:
    def __init__(self, runtime: Runtime, peers: Peers, pump: Callable[[ActorCalls], None]) -> None:
        self._runtime = runtime
        self._peers = peers
        self._pump = pump
        self._numbers = itertools.count(1)

    def review(self, calls: ActorCalls) -> None:
        """Ends the turn whose call is no longer in flight, and asks for one if a call waits for it."""
        number = calls.take_ended_turn()
        if not calls.live or not (number or calls.turn is TurnState.WANTED):
            return
        channel = self._peers.link_to(calls.worker_id, calls.endpoint)
        if channel is None:
            return
        if number:
            self._peers.ask(channel, EndCallTurn(number), lambda answer: None)
        if calls.turn is TurnState.WANTED:
            calls.on_turn_asked()
            number = next(self._numbers)
            self._peers.ask(channel, AskCallTurn(number), partial(self._on_answer, calls, calls.link, channel, number))
        if channel.link is not None:
            channel.link.flush()

    def _on_answer(
        self, calls: ActorCalls, link: Link, channel: PeerChannel, number: int, answer: bytes | None
    ) -> None:
        if self._runtime.closed or channel.worker_id in self._peers.dead:
            return
        if calls.link is link:
            calls.on_turn_answered(None if answer is None else number)
            self._pump(calls)
        elif answer is not None:
            self._peers.ask(channel, EndCallTurn(number), lambda answer: None)
        self._runtime.flush()
