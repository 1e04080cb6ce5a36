"""A node's policy for internal errors (`wire/internal_errors.py`): it exits, unless the heads would lose their quorum.

Role: shell, in the node's main thread.

Rule: of several heads, only the first exits at once. Each other one waits for its turn, and then counts the heads that
are left. All raylets get a GCS record at the same time, and if it broke them, each would still see a majority.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from ftray.base import system
from ftray.base.wire.internal_errors import EXIT_STATUS, report
from ftray.base.wire.messages import ExitWorker
from ftray.base.wire.reactor import Reactor
from ftray.raylet.base.clients import Clients
from ftray.raylet.gcs_host import GcsHost

TURN_MS = 1_000.0


class NodeFailure:
    """`avoid(reason)` asks the cluster to send no work here."""

    def __init__(
        self, reactor: Reactor, hosting: GcsHost | None, clients: Clients, avoid: Callable[[str], None], log_path: str
    ) -> None:
        self._reactor = reactor
        self._hosting = hosting
        self._clients = clients
        self._avoid = avoid
        self._reason = f"the node has had an internal error, which is a bug in ftray; the report is in {log_path}"

    def on_internal_error(self, what: str, error: BaseException) -> None:
        hosting = self._hosting
        heads = sorted(hosting.voting_heads()) if hosting is not None else []
        if hosting is None or len(heads) < 2 or hosting.listens not in heads:
            self._exit(what, error)
        elif turn := heads.index(hosting.listens):
            self._stay(what, error, f"The node exits in {turn * TURN_MS / 1000:g} s, unless the other heads need it.")
            self._reactor.call_later(turn * TURN_MS, partial(self._decide, hosting, what, error))
        else:
            self._decide(hosting, what, error)

    def _decide(self, hosting: GcsHost, what: str, error: BaseException) -> None:
        if hosting.is_needed():
            self._stay(what, error, "The node stays, since the heads need it for their majority. Restart it soon.")
        else:
            self._exit(what, error)

    def _stay(self, what: str, error: BaseException, outcome: str) -> None:
        report(what, error, outcome)
        self._reactor.call_later(0, partial(self._avoid, self._reason))

    def _exit(self, what: str, error: BaseException) -> None:
        try:
            report(what, error, "The node exits, and the cluster recovers as after any crash of a node.")
            for client in list(self._clients.by_id.values()):
                if client.driver:
                    client.link.send(ExitWorker(self._reason))
                    client.link.flush()
        finally:
            system.exit_now(EXIT_STATUS)
