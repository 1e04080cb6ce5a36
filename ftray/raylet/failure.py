"""A node's policy for internal errors (`wire/internal_errors.py`): it exits, unless the heads would lose their quorum.

Role: shell, in the node's main thread.

Rule: of several heads, only the first exits at once. Each other one waits `STAGGER_MS` longer than the one before
it, and then counts the heads that are left. All raylets get a GCS record at the same time, and if it broke them,
each would still see a majority.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from ftray.base import system
from ftray.base.wire.internal_errors import EXIT_STATUS, report
from ftray.base.wire.messages import ExitWorker
from ftray.raylet.gcs_host import GcsHost

if TYPE_CHECKING:
    from ftray.raylet.node import Node

STAGGER_MS = 1_000.0
REASON = "the node has had an internal error, which is a bug in ftray; the report is in "


def on_internal_error(node: Node, what: str, error: BaseException) -> None:
    hosting = node.hosting
    heads = sorted(hosting.voting_heads()) if hosting is not None else []
    if hosting is None or len(heads) < 2 or hosting.listens not in heads:
        _exit(node, what, error)
    elif delay_ms := heads.index(hosting.listens) * STAGGER_MS:
        _stay(node, what, error, f"The node exits in {delay_ms / 1000:g} s, unless the other heads need it.")
        node.reactor.call_later(delay_ms, partial(_decide, node, hosting, what, error))
    else:
        _decide(node, hosting, what, error)


def _decide(node: Node, hosting: GcsHost, what: str, error: BaseException) -> None:
    if hosting.is_needed():
        _stay(node, what, error, "The node stays, since the heads need it for their majority. Restart it soon.")
    else:
        _exit(node, what, error)


def _stay(node: Node, what: str, error: BaseException, outcome: str) -> None:
    report(what, error, outcome)
    node.reactor.call_later(0, partial(node.raylet.quarantine.begin, REASON + node.log_path))


def _exit(node: Node, what: str, error: BaseException) -> None:
    try:
        report(what, error, "The node exits, and the cluster recovers as after any crash of a node.")
        for client in node.raylet.client_server.drivers():
            client.link.send(ExitWorker(REASON + node.log_path))
            client.link.flush()
    finally:
        system.exit_now(EXIT_STATUS)
