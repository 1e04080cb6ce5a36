"""Parses and formats endpoints: `unix:/path` and `tcp:host:port`.

Role: shell, without I/O. An IPv6 host is accepted with or without brackets.
"""

from __future__ import annotations

import ipaddress
import socket
from typing import Any

AF_UNIX: int = getattr(socket, "AF_UNIX", 1)
"""Python lacks this name on Windows, where connecting to a `unix:` endpoint raises OSError."""


def parse_endpoint(endpoint: str) -> tuple[int, Any]:
    """`unix:/path` or `tcp:host:port` -> (address family, address). Raises ValueError."""
    kind, _, rest = endpoint.partition(":")
    if kind == "unix" and rest:
        return AF_UNIX, rest
    if kind == "tcp":
        host, _, port = rest.rpartition(":")
        if host and port.isdigit() and int(port) < 65536:
            return family_of(host), (host.strip("[]"), int(port))
    raise ValueError(f"not an endpoint: {endpoint!r} (unix:/path or tcp:host:port)")


def split_address(address: str) -> tuple[str, int]:
    """`HOST:PORT` or a TCP endpoint -> (host in its normal spelling, port). Raises ValueError."""
    _, (host, port) = parse_endpoint(f"tcp:{address.removeprefix('tcp:')}")
    return normal_host(host), port


def split_advertised(text: str) -> tuple[str, int | None]:
    """`HOST` or `HOST:PORT` -> (host, port). An IPv6 address needs brackets before a port. Raises ValueError."""
    host = text
    port = None
    if ":" in text and is_name(text):
        host, _, digits = text.rpartition(":")
        port = int(digits) if digits.isdecimal() else 0
    if is_name(host):
        valid = bool(host) and not set(host).intersection(":;,/[] ")
    else:
        valid = not ipaddress.ip_address(host.strip("[]")).is_unspecified
    if not valid or not (port is None or 0 < port < 65536):
        raise ValueError(f"{text!r} is not the HOST or HOST:PORT of one machine (such as 10.0.0.5 or [fd00::5]:6380)")
    return host.strip("[]"), port


def tcp_endpoint(host: str, port: int) -> str:
    """Formats an endpoint, with brackets around an IPv6 address."""
    return f"tcp:[{host.strip('[]')}]:{port}" if ":" in host else f"tcp:{host}:{port}"


def normal_host(host: str) -> str:
    """One spelling for comparisons: lower case, no brackets, IPv6 compressed."""
    return host.lower() if is_name(host) else str(ipaddress.ip_address(host.strip("[]")))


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
