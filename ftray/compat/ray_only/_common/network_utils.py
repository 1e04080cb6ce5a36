"""Addresses and ports. Ray's version of this module needs its compiled core."""

from __future__ import annotations

import socket

from ftray.compat.raylibs.helpers import build_address as build_address
from ftray.compat.raylibs.helpers import is_ipv6 as is_ipv6


def get_localhost_ip() -> str:
    return "127.0.0.1"


def get_all_interfaces_ip() -> str:
    return "0.0.0.0"


def find_free_port(family: socket.AddressFamily = socket.AF_INET) -> int:
    with socket.socket(family) as probe:
        probe.bind(("", 0))
        return int(probe.getsockname()[1])


def parse_address(address: str) -> tuple[str, str] | None:
    """Splits what `build_address` has joined; None if there is no port."""
    host, colon, port = address.rpartition(":")
    if host.startswith("[") and host.endswith("]"):
        return host[1:-1], port
    return (host, port) if colon and not is_ipv6(host) else None


def is_localhost(host: str) -> bool:
    return host in ("localhost", "::1", get_localhost_ip())
