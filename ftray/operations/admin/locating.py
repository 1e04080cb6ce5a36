"""Finds the cluster that an address names.

Role: shell.
"""

from __future__ import annotations

import os

from ftray.operations.admin.connection import ClusterAddress, locate_heads
from ftray.raylet.session.addresses import is_url
from ftray.raylet.session.folders import default_root


def locate(address: str | None = None, session_root: str | None = None) -> ClusterAddress:
    """Resolves an address, by default `FTRAY_ADDRESS` or else the newest session on this machine.

    A local node of the cluster supplies the token. Without one, `FTRAY_TOKEN` does. A dashboard's URL stands for its
    cluster. Raises ValueError for a malformed address or token, ClusterNotFoundError, and AuthenticationError if a
    dashboard refuses the token.
    """
    address = (address or os.environ.get("FTRAY_ADDRESS", "")).strip().removeprefix("ftray://")
    root = session_root or os.environ.get("FTRAY_SESSION_ROOT") or default_root()
    if is_url(address):
        from ftray.operations.admin.dashboard_client import cluster_behind  # Slow to import.

        return cluster_behind(address, root)
    return locate_heads(address, root)
