"""Opens a dashboard's port and launches its process, and defines the record that publishes its URL.

Role: shell. The head binds the port, so the URL is known and connections queue before the server has loaded. It then
passes the socket on and closes its own copy: when the dashboard is down, clients are refused and try another head.

Rules: the token travels over the process's standard input, never in its arguments. Nothing here blocks on the process.
"""

from __future__ import annotations

import errno
import os
import socket
import subprocess

import msgspec

from ftray.base.hash_seed import SEED_VARIABLE
from ftray.base.private_files import private_opener
from ftray.base.wire.endpoints import family_of, tcp_endpoint
from ftray.exceptions import FtrayError
from ftray.raylet.session.launcher import python_command
from ftray.raylet.session.own_address import ANYWHERE, LOOPBACK, default_route_address, is_loopback, listen_address

DEFAULT_PORT = 8265
FALLBACK_PORTS = 100
"""How many ports from the default on are tried, before any free one is taken."""
BACKLOG = 128


class DashboardRecord(msgspec.Struct, array_like=True, frozen=True):
    """Later versions may only append fields."""

    version: int
    url: str


class DashboardPortError(FtrayError):
    """The dashboard cannot listen where it was told to."""


def listen(host: str, port: int | None) -> socket.socket:
    """A listening socket. Without a port it takes the default, or the next free one. Raises DashboardPortError."""
    try:
        address = listen_address(host)
        for each in range(DEFAULT_PORT, DEFAULT_PORT + FALLBACK_PORTS) if port is None else ():
            try:
                return _listen(address, each)
            except OSError as error:
                if error.errno != errno.EADDRINUSE:
                    raise
        return _listen(address, port or 0)
    except (OSError, UnicodeError) as error:
        if getattr(error, "errno", None) == errno.EADDRINUSE:
            raise DashboardPortError(
                f"the dashboard's port {port} of {host} is in use: choose another one (0 takes a free one), or give "
                "none to take the first free port from the default on"
            ) from None
        raise DashboardPortError(
            f"the dashboard cannot listen on {host}, port {DEFAULT_PORT if port is None else port}: "
            f"{getattr(error, 'strerror', None) or error}. Give an address of this machine and a port above 1023"
        ) from None


def _listen(address: str, port: int) -> socket.socket:
    listener = socket.socket(family_of(address))
    try:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind((address, port))
        listener.listen(BACKLOG)
    except BaseException:
        listener.close()
        raise
    return listener


def url_of(host: str, port: int, node_host: str, tls: bool = False) -> str:
    """The URL of a dashboard that listens on `host`. `node_host` is the host that its head advertises."""
    if host.strip("[]") in ANYWHERE:
        host = default_route_address(host != "0.0.0.0") if is_loopback(node_host or LOOPBACK) else node_host
    return ("https://" if tls else "http://") + tcp_endpoint(host, port).removeprefix("tcp:")


class DashboardProcess:
    """A running dashboard. `lifeline` becomes readable when it exits. Raises OSError.

    Start it from the main thread: the kernel kills it when the thread that started it ends.
    """

    def __init__(self, listener: socket.socket, start: bytes, log_path: str) -> None:
        self.lifeline, theirs = socket.socketpair()
        try:
            with theirs, open(log_path, "ab", opener=private_opener) as log:
                self.lifeline.setblocking(False)
                self.lifeline.sendall(start + b"\n")
                self.process = subprocess.Popen(
                    [*python_command("ftray.operations.dashboard.main"), str(listener.fileno())],
                    stdin=theirs.fileno(),
                    stdout=log,
                    stderr=log,
                    pass_fds=[listener.fileno()],
                    # One heap for all threads keeps the process's memory flat. With a known hash seed, the keys of a
                    # request could be chosen to collide.
                    env={"MALLOC_ARENA_MAX": "1", **os.environ, SEED_VARIABLE: "random"},
                )
        except BaseException:
            self.lifeline.close()
            raise
