"""Parses and formats endpoints: `unix:/path` and `tcp:host:port`.

Role: shell, without I/O. An IPv6 host is accepted with or without brackets.
"""

from __future__ import annotations

import ipaddress
import socket
from typing import Any


def parse_endpoint(endpoint: str) -> tuple[int, Any]:
    """`unix:/path` or `tcp:host:port` -> (address family, address). Raises ValueError."""
    kind, _, rest = endpoint.partition(":")
    if kind == "unix" and rest:
        return socket.AF_UNIX, rest
    if kind == "tcp":
        host, _, port = rest.rpartition(":")
        if host and port.isdigit() and int(port) < 65536:
            return family_of(host), (host.strip("[]"), int(port))
    raise ValueError(f"not an endpoint: {endpoint!r} (unix:/path or tcp:host:port)")


def family_of(address: str) -> socket.AddressFamily:
    """The address family of a numeric address."""
    return socket.AF_INET6 if ":" in address else socket.AF_INET


def is_name(host: str) -> bool:
    """Whether a host has to be resolved."""
    try:
        ipaddress.ip_address(host.strip("[]"))
    except ValueError:
        return True
    return False
