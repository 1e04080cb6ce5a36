"""The ways to a node's port: directly, by SSH, through the proxy of `HTTPS_PROXY`, or through a dashboard's websocket.

Role: shell. Each gives a plain byte connection. The cluster's handshake and TLS run inside it, from end to end.
"""

from __future__ import annotations

import os
import socket
from contextlib import suppress
from ipaddress import ip_address, ip_network
from typing import Any, NamedTuple
from urllib.parse import urlsplit

from ftray.raylet.session.own_address import is_loopback

DEFAULT_PORTS = {"ftray": 6380, "ftray+http": 80, "ftray+https": 443}


class Route(NamedTuple):
    scheme: str
    host: str
    port: int
    path: str

    @property
    def authority(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    @property
    def host_header(self) -> str:
        """Some ingresses match the header as text, so it has no default port."""
        return self.authority.removesuffix(f":{DEFAULT_PORTS[self.scheme]}")

    @property
    def is_web(self) -> bool:
        return self.scheme != "ftray"

    def __str__(self) -> str:
        return f"{self.scheme}://{self.authority}{self.path}"


def parse_routes(address: str) -> list[Route]:
    """The routes in an address, which commas separate. Only the first needs a scheme. Raises ValueError."""
    routes = []
    scheme = ""
    for part in address.split(","):
        given, _, rest = part.strip().rpartition("://")
        scheme = given or scheme
        try:
            url = urlsplit(f"//{rest}")
            host = (url.hostname or "").encode("idna").decode()
            route = Route(scheme, host, DEFAULT_PORTS[scheme] if url.port is None else url.port, url.path.rstrip("/"))
            has_extras = "@" in url.netloc or url.query or url.fragment or (route.path and not route.is_web)
            is_plain = rest.isprintable() and " " not in rest and route.path.isascii()
            if not host or not route.port or has_extras or not is_plain:
                raise ValueError(part)
        except KeyError, ValueError:
            raise ValueError(
                f"{address!r:.200} is not a client's address: write ftray://HOST:PORT with a head's port, several "
                "HOST:PORT with commas between them, or ftray+https://HOST/PATH for a dashboard"
            ) from None
        routes.append(route)
    return routes


def connect(route: Route, token: bytes, tls_dir: str, timeout_s: float) -> Any:
    """A blocking socket, or a wrapper of one, that leads to a node. Raises OSError, ValueError for a bad proxy."""
    if "FTRAY_SSH_TUNNEL" in os.environ and not route.is_web:
        from ftray.operations.admin import ssh_tunnel

        head = f"tcp:{route.authority}"
        if (tunnel := ssh_tunnel.needed_for([head], token, tls_dir)) is not None:
            return tunnel.connect(head, timeout_s)
    proxy_url = _web_proxy(route)
    if not proxy_url and not route.is_web:
        return _connect_tcp(route.host, route.port, timeout_s)
    from ftray.operations.client.transport import web  # Most clients need neither HTTP nor its imports.

    proxy = web.parse_proxy(proxy_url) if proxy_url else None
    first = proxy or route
    try:
        sock: Any = _connect_tcp(first.host, first.port, timeout_s)
    except OSError as error:
        if proxy is None:
            raise
        raise ConnectionError(f"HTTPS_PROXY names {proxy.host}:{proxy.port}, which is unreachable: {error}") from None
    try:
        if proxy is not None:
            sock = web.HttpsSocket(sock, proxy.host, "") if proxy.uses_tls else sock
            web.open_tunnel(sock, proxy, route.authority)
        if route.scheme == "ftray+https":
            sock = web.HttpsSocket(sock, route.host, tls_dir)
        return web.WebSocket(sock, route.host_header, route.path, token) if route.is_web else sock
    except BaseException:
        sock.close()
        raise


def _connect_tcp(host: str, port: int, timeout_s: float) -> socket.socket:
    sock = socket.create_connection((host, port), timeout_s)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return sock


def _web_proxy(route: Route) -> str:
    """The URL of the proxy for this route, or ''. Loopback is the near end of a tunnel, which no proxy can reach."""
    url = os.environ.get("https_proxy", os.environ.get("HTTPS_PROXY", "")).strip()
    if not url or is_loopback(route.host):
        return ""
    from urllib.request import getproxies, proxy_bypass

    for entry in getproxies().get("no", "").split(","):
        with suppress(ValueError):  # urllib knows names, but no networks.
            if ip_address(route.host) in ip_network(entry.strip(), strict=False):
                return ""
    return "" if proxy_bypass(route.authority) else url
