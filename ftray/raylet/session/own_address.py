"""Chooses the address that a node listens on and the one that it advertises.

Role: shell. Nothing is sent: "connecting" a UDP socket only asks the kernel for a route. Only `listen_address` looks
names up; the other functions take numeric addresses.

Rejected: looking up the machine's own name as a default (often 127.0.1.1, or nothing).
"""

from __future__ import annotations

import ipaddress
import socket
from collections.abc import Iterable

from ftray.base import system
from ftray.base.wire.endpoints import family_of, is_name
from ftray.base.wire.resolver import look_up

ANYWHERE = ("0.0.0.0", "::", "")
LOOPBACK = "127.0.0.1"
OWN_NAME_ADDRESS = "127.0.1.1"
"""What /etc/hosts of Debian and Ubuntu gives for the machine's own name."""


def is_loopback(host: str) -> bool:
    """Whether a host means the local machine wherever it is used."""
    if is_name(host):
        return bool({"localhost", "ip6-localhost"}.intersection(host.lower().split(".")))
    return ipaddress.ip_address(host.strip("[]")).is_loopback


def source_for(address: str) -> str | None:
    """This machine's address on the route to another one; None without a route."""
    try:
        with system.Socket(family_of(address), socket.SOCK_DGRAM) as probe:
            probe.connect((address, 9))
            return str(probe.getsockname()[0])
    except OSError:
        return None


def interface_addresses() -> list[str]:
    """This machine's addresses except loopback and IPv6 link-local ones, IPv4 first."""
    return [address for address in system.interface_addresses() if "%" not in address and not is_loopback(address)]


def is_local(address: str) -> bool:
    """Whether an address belongs to this machine."""
    if address in ANYWHERE or is_loopback(address) or source_for(address) == address:
        return True
    return address in interface_addresses()


def _is_own_name(host: str, addresses: tuple[str, ...]) -> bool:
    """Whether a name is loopback here only, and leads other machines to this one."""
    if not is_name(host) or is_loopback(host) or not addresses or not is_loopback(addresses[0]):
        return False
    return OWN_NAME_ADDRESS in addresses or host.lower().split(".")[0] == system.hostname().lower().split(".")[0]


def listen_address(host: str) -> str:
    """The numeric address to bind for a host. Blocks for a name. Raises OSError."""
    if not is_name(host):
        return host.strip("[]")
    addresses = look_up(host)
    if _is_own_name(host, addresses):
        return "::" if ":" in default_route_address() else "0.0.0.0"
    return next(filter(is_local, addresses), addresses[0])


def default_route_address(ipv6: bool = True) -> str:
    """The address on the default route, else that of any interface, else loopback."""
    for target in ("192.0.2.1", "2001:db8::1")[: 1 + ipv6]:  # Both are reserved for documentation.
        source = source_for(target)
        if source and source not in ANYWHERE and not is_loopback(source) and not source.startswith("fe80:"):
            return source
    return next((each for each in interface_addresses() if ipv6 or ":" not in each), LOOPBACK)


def address_for_peers(peers: dict[str, tuple[str, ...]], ipv6: bool = True) -> str:
    """The address at which these hosts, given with their addresses, reach this machine. It is loopback only if they all
    are."""
    for addresses in peers.values():
        for source in map(source_for, addresses):
            if source and not is_loopback(source) and (ipv6 or ":" not in source):
                return source
    for host, addresses in peers.items():
        if not addresses or not all(map(is_loopback, addresses)) or _is_own_name(host, addresses):
            return default_route_address(ipv6)
    return LOOPBACK


def is_remote(addresses: Iterable[str]) -> bool:
    """Whether the host with these addresses is known to be another machine."""
    return set(map(is_local, addresses)) == {False}
