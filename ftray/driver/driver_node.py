"""Starts the private node of a driver whose machine has no node of its cluster.

Role: shell. The node has no resources and runs no work. It gives the driver an object store, and a port at which the
cluster reaches it. It ends with the program (`raylet/shutdown.py`), and no other program joins it.

Unlike a client (`ftray/operations/client`), such a driver exchanges its tasks and data directly with all nodes.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ftray.base.token_variables import given_token
from ftray.base.wire.endpoints import split_advertised
from ftray.base.wire.placement import DRIVER_NODE_LABEL
from ftray.base.wire.text import is_text
from ftray.base.wire.tokens import VIEWER_REFUSAL, is_viewer_text
from ftray.exceptions import (
    AuthenticationError,
    ClusterNotFoundError,
    FtrayError,
    GcsUnavailableError,
    ProtocolVersionError,
    TlsError,
)
from ftray.raylet.session.addresses import describe_local_clusters
from ftray.raylet.session.folders import default_root
from ftray.raylet.session.launcher import NotStartedError

JOIN_TIMEOUT_MS = 5_000
TOKEN_REMEDY = "set FTRAY_TOKEN to the content of the file `token` in a head's session folder"
_ERRORS = {
    kind.__name__: kind
    for kind in (AuthenticationError, ClusterNotFoundError, GcsUnavailableError, ProtocolVersionError, TlsError)
}


def driver_node_spec(address: str, environ: Mapping[str, str]) -> dict[str, Any]:
    """Raises ClusterNotFoundError without a token, and ValueError for a malformed variable."""
    token = given_token(environ)
    if not token:
        root = environ.get("FTRAY_SESSION_ROOT") or default_root()
        raise ClusterNotFoundError(
            f"no node of the cluster at {address} runs on this machine, and FTRAY_TOKEN is not set. To join from here, "
            f"{TOKEN_REMEDY}{describe_local_clusters(root)}"
        )
    if is_viewer_text(token):
        raise AuthenticationError(f"{VIEWER_REFUSAL}: {TOKEN_REMEDY}")
    try:
        bytes.fromhex(token)
    except ValueError:
        raise ValueError(f"FTRAY_TOKEN is not hexadecimal text: {TOKEN_REMEDY}") from None
    host, port, advertise = (environ.get(f"FTRAY_NODE_{name}", "").strip() for name in ("HOST", "PORT", "ADVERTISE"))
    if not is_text(address + host + advertise):
        raise ValueError("the address, FTRAY_NODE_HOST and FTRAY_NODE_ADVERTISE must be valid UTF-8")
    if port and not (port.isdecimal() and len(port) <= 5 and int(port) < 65536):
        raise ValueError(f"FTRAY_NODE_PORT must be a port from 0 to 65535, not {port!r}")
    try:
        public_port = split_advertised(advertise)[1] if advertise else None
    except ValueError as error:
        raise ValueError(f"FTRAY_NODE_ADVERTISE: {error}") from None
    return {
        "head": False,
        "address": address.strip().removeprefix("ftray://"),
        "token": token,
        "lifeline": True,
        "host": host or None,
        "port": int(port) if port else public_port,
        "advertise": advertise or None,
        "num_cpus": 0,
        "num_gpus": 0,
        "memory": 0,
        "labels": {DRIVER_NODE_LABEL: "true"},
        "join_timeout_ms": JOIN_TIMEOUT_MS,
        "config": {"idle_workers_extra": 0},
    }


def join_error(address: str, error: NotStartedError) -> Exception:
    """What `init` raises if the node has not joined."""
    remedy = {
        "EADDRINUSE": "each program needs a free port of its own in FTRAY_NODE_PORT",
        "EADDRNOTAVAIL": "FTRAY_NODE_HOST must be an address of this machine",
    }.get(error.kind)
    text = f"cannot join the cluster at {address}: {error}" + (f"; {remedy}" if remedy else "")
    return _ERRORS.get(error.kind, FtrayError)(text)
