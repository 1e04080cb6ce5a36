"""Checks that the cluster has enough nodes for `copies=`, at the call that asks for them.

Rule: spot nodes that were taken away count, since their replacements are expected. A task then gets its copies later,
and `put` waits for them.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from ftray.base import system
from ftray.base.wire.placement import SCALE_DOWN, is_driver_node
from ftray.exceptions import CopiesUnavailableError
from ftray.gcs.state.tables import NodeRecord, NodeState
from ftray.owner.shell.gcs_queries import ask_gcs

if TYPE_CHECKING:
    from ftray.features.core import Core

POLL_S = 0.02
POLLS_MAX = 250
REPLACEMENT_POLL_S = 0.25


def check_nodes(core: Core, count: int, what: str) -> None:
    """Raises CopiesUnavailableError if the cluster has too few nodes for `count` copies. Local mode accepts any number,
    so that a program can be debugged unchanged."""
    core.runtime.cluster_used = True
    copies = core.objects.copies
    if count <= copies.nodes or not copies.is_supported:
        return
    for _ in range(POLLS_MAX):
        if count <= copies.count_nodes():
            return
        able, taken = _nodes_in_gcs(core)
        if able < count <= able + taken:
            return
        if able < count:
            break
        system.sleep(POLL_S)  # a node has just joined, and the raylet is about to hear of it
    nodes = "1 node that can" if copies.nodes == 1 else f"{copies.nodes} nodes that can"
    raise CopiesUnavailableError(
        f"copies={count} of {what} needs {count} nodes, but the cluster has {nodes} keep copies (draining nodes and "
        "the private nodes of drivers cannot). Add nodes, or ask for fewer copies"
    )


def keep_put(core: Core, object_id: bytes, count: int) -> None:
    """Waits for the copies of a value that was just put. Raises CopiesUnavailableError."""
    copies = core.objects.copies
    taken_before = 0
    while True:
        try:
            return copies.keep_put(object_id, count)
        except CopiesUnavailableError:
            able, taken = _nodes_in_gcs(core)
            is_explained = able < count or taken != taken_before  # A replacement may have joined since.
            if not is_explained or able + taken < count:
                raise
            taken_before = taken
        if able < count:
            logging.getLogger("ftray.worker").warning(
                "put(copies=%d) waits for lost spot nodes to be replaced: start one, or set min_nodes if an autoscaler "
                "launches them",
                count,
            )
        while copies.count_nodes() < count:
            system.sleep(REPLACEMENT_POLL_S)


def _nodes_in_gcs(core: Core) -> tuple[int, int]:
    """Counts the nodes that can keep copies, and the preempted spot nodes. Scaled-down nodes are not replaced."""
    from ftray.base.wire.domains import SPOT, market_of  # Few programs need it.

    def is_taken(node: NodeRecord) -> bool:
        return market_of(node.labels) == SPOT and not node.draining.startswith(SCALE_DOWN)

    nodes = ask_gcs(core, "counting the cluster's nodes", core.gcs.nodes) or ()
    records = [x for x in nodes if not is_driver_node(x.labels)]
    gone = [x for x in records if x.state is not NodeState.ALIVE or x.draining]
    return len(records) - len(gone), len([x for x in gone if is_taken(x)])
