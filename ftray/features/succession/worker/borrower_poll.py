"""Answers a borrower poll: makes this process known to the successors of crashed owners.

Role: shell, under the runtime's lock. The process drops its links to the crashed process, registers all that it
borrows again, and tells the successor what it has lent. It answers when the registrations are acknowledged.

Rule: the crashed process covered references in flight (`owner/references/table.py`). So its replies are read to the end
first, and an actor borrows the references in the calls that it has yet to answer
(`succession/worker/crashed_callers.py`). The answer waits for no user code and no timer.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Protocol

from ftray.base.wire.owner_messages import BorrowerPoll, BorrowerPollAnswer, LenderReport
from ftray.base.wire.reactor import Link
from ftray.owner.shell.rpc.liveness import Liveness
from ftray.owner.shell.rpc.peers import Peers
from ftray.owner.shell.rpc.raylet_client import RayletClient
from ftray.owner.shell.runtime.state import Runtime


class Callers(Protocol):
    """The task channels into a worker."""

    def take_over(self, worker_id: bytes, generation: int) -> list[bytes]:
        """Closes the channels of earlier generations, and holds the references in the calls of all closed channels.
        Returns the objects that the crashed process may have covered."""


class BorrowerPollAnswers:
    """`channels_to(worker_id)` returns this process's task channels to a worker. `callers()` is None in a driver.
    `received` are the values that replies have carried."""

    def __init__(
        self,
        runtime: Runtime,
        raylet: RayletClient,
        liveness: Liveness,
        peers: Peers,
        channels_to: Callable[[bytes], Iterable[Link]],
        callers: Callable[[], Callers | None],
        received: Mapping[bytes, bytes],
    ) -> None:
        self._runtime = runtime
        self._raylet = raylet
        self._liveness = liveness
        self._peers = peers
        self._channels_to = channels_to
        self._callers = callers
        self._received = received
        self._unanswered: deque[BorrowerPoll] = deque()
        self._registering: list[bytes] = []
        raylet.router.register(BorrowerPoll, self._on_borrower_poll)

    def _on_borrower_poll(self, message: BorrowerPoll) -> None:
        if self._peers.absent:
            return  # its successor is asked
        for owner, (endpoint, generation) in message.owners.items():
            if owner != self._runtime.worker_id and self._liveness.on_successor(owner, endpoint, generation):
                self._rejoin(owner, endpoint, generation)
        self._unanswered.append(message)
        if len(self._unanswered) == 1:
            self._advance()

    def _rejoin(self, owner: bytes, endpoint: str, generation: int) -> None:
        runtime = self._runtime
        table = self._runtime.table
        for link in list(self._channels_to(owner)):
            runtime.reactor.read_rest(link)
            runtime.reactor.drop(link, "its process has died")
        callers = self._callers()
        uncovered = [] if callers is None else callers.take_over(owner, generation)
        runtime.run_effects()
        self._registering += table.register_again(owner)
        replies: Any = tuple(token for token, (receiver, _) in table.handoffs.items() if receiver == owner)
        values = {x: value for x, value in self._received.items() if runtime.entries[x].owner == owner}
        lent = tuple(sorted(table.borrowed_by.get(owner, ())))
        self._peers.restart(owner, endpoint, LenderReport(lent, replies, values))
        for object_id in uncovered:
            table.register(object_id)
        self._registering += uncovered

    def _advance(self) -> None:
        runtime = self._runtime
        if runtime.table.await_registration(self._registering, self._advance):
            self._registering = []
            while self._unanswered:
                self._raylet.send(BorrowerPollAnswer(self._unanswered.popleft().number))
        runtime.flush()
