"""Endpoints of drivers and workers: a unix socket on their own machine, their node's port from any other.

Role: pure. References, messages and records carry an *endpoint*, one string with both addresses, so any process that
receives it can connect without a lookup:

    unix:/tmp/.../w-0123456789ab.sock                                     in a session that other machines cannot join
    tcp:10.0.0.7:41234;4f1c...;unix:/tmp/.../w-0123456789ab.sock          the node's address and id, then the socket
"""

from __future__ import annotations

from functools import lru_cache

import msgspec


class ProcessEndpoint(msgspec.Struct, frozen=True):
    socket: str
    """`unix:PATH`."""
    address: str = ""
    """`tcp:HOST:PORT` of its node; empty if other machines cannot connect."""
    node_id: bytes = b""


def worker_socket(session_dir: str, worker_id: bytes, successor: bool) -> str:
    """A successor has a socket of its own, so that no task meant for its predecessor reaches it."""
    return f"unix:{session_dir}/sockets/{'s' if successor else 'w'}-{worker_id.hex()[:12]}.sock"


def driver_socket(session_dir: str, worker_id: bytes) -> str:
    return f"unix:{session_dir}/sockets/d-{worker_id.hex()[:12]}.sock"


def format_process_endpoint(place: ProcessEndpoint) -> str:
    return f"{place.address};{place.node_id.hex()};{place.socket}" if place.address else place.socket


@lru_cache(4096)
def parse_process_endpoint(endpoint: str) -> ProcessEndpoint:
    """Parses an endpoint. Invalid text is returned as the socket, and fails on connect."""
    if endpoint.startswith("tcp:"):
        address, node, socket = (*endpoint.split(";", 2), "", "")[:3]
        try:
            if socket:
                return ProcessEndpoint(socket, address, bytes.fromhex(node))
        except ValueError:
            pass
    return ProcessEndpoint(endpoint)
