"""Where libraries for early versions of Ray find the node's address."""

from __future__ import annotations

import ftray.util

__all__ = ["get_node_ip_address"]


def get_node_ip_address(address: str | None = None) -> str:
    """An address of this node that the cluster's other nodes reach."""
    own: str = ftray.util.get_node_ip_address()
    return own
