"""TCP options for each role of link, and the kernel's view of a connection.

Role: shell. Every connection sends keepalives, so that NAT and firewalls keep it. There are two policies for outages:

- *Redialled* links break after `UNACKNOWLEDGED_MS`, also if the peer is stopped with full buffers. Their users
  reconnect and resend their state.
- *Durable* links carry calls that would fail with them. The kernel does not time them out; the failure detector decides
  when a peer is dead.

Rejected: a permanent low `TCP_RTO_MAX_MS` on durable links. It also paces window probes, which are sent while the
peer's buffer is full or the local route is gone, and the kernel gives up after 15 of those whatever the user timeout.
"""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Callable
from struct import Struct
from typing import NamedTuple

from ftray.base import system
from ftray.base.portability.platforms import IS_LINUX
from ftray.base.wire.handshake import (
    ROLE_GCS,
    ROLE_HEAD,
    ROLE_PEER,
    ROLE_RAYLET,
    ROLE_STATE_REPLICA,
    ROLE_TASK,
    ROLE_TRANSFER,
)

REDIALLED_ROLES = frozenset((ROLE_GCS, ROLE_RAYLET, ROLE_HEAD, ROLE_STATE_REPLICA))
DURABLE_ROLES = frozenset((ROLE_PEER, ROLE_TASK))
UNACKNOWLEDGED_MS = 5_000
"""Allows four keepalives or five retransmissions in a row to be lost, at round trips of 150 ms."""
KEEPALIVE_S = 10
STALL_CHECK_MS = 1_000

_TCP_KEEPIDLE: int | None = getattr(socket, "TCP_KEEPIDLE", getattr(socket, "TCP_KEEPALIVE", None))
"""macOS has this option under the second name. An option that the system lacks is None."""
_TCP_KEEPINTVL: int | None = getattr(socket, "TCP_KEEPINTVL", None)
_TCP_USER_TIMEOUT: int | None = getattr(socket, "TCP_USER_TIMEOUT", None)
TCP_RTO_MAX_MS = 44 if IS_LINUX else None
"""The socket option that limits retransmission backoff, since Linux 6.15."""
_BACKOFF_SHORTEST_MS = 1_000
_BACKOFF_LONGEST_MS = 120_000
_NEVER_MS = 2**31 - 1
_TCP_INFO = Struct("=2xBB116xQ8xII")


class TcpInfo(NamedTuple):
    """Fields of the kernel's `tcp_info`; zero where it does not report them."""

    retransmits: int
    probes: int
    bytes_acked: int
    segments_out: int
    segments_in: int


def tcp_info(sock: system.Socket) -> TcpInfo:
    try:
        raw = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size) if IS_LINUX else b""
    except OSError:
        raw = b""
    return TcpInfo(*_TCP_INFO.unpack(raw.ljust(_TCP_INFO.size, b"\0")))


def configure(sock: system.Socket, role: int) -> None:
    """Sets the options of a connected TCP socket."""
    keepalive_s = 1 if role in REDIALLED_ROLES else KEEPALIVE_S
    _set(sock, socket.TCP_NODELAY, 1)
    _set(sock, _TCP_KEEPIDLE, keepalive_s)
    _set(sock, _TCP_KEEPINTVL, keepalive_s)
    _set(sock, socket.SO_KEEPALIVE, 1, socket.SOL_SOCKET)
    if role in DURABLE_ROLES:
        _set(sock, _TCP_USER_TIMEOUT, _NEVER_MS)
    if role in REDIALLED_ROLES:
        _set(sock, _TCP_USER_TIMEOUT, UNACKNOWLEDGED_MS)
    if role in REDIALLED_ROLES or role == ROLE_TRANSFER:
        _set(sock, TCP_RTO_MAX_MS, _BACKOFF_SHORTEST_MS)


def allow_timeout(sock: system.Socket) -> None:
    """Called before a durable socket is closed, so that the kernel does not retransmit to a dead machine for weeks."""
    _set(sock, _TCP_USER_TIMEOUT, 0)


def _set(sock: system.Socket, option: int | None, value: int, level: int = socket.IPPROTO_TCP) -> None:
    if option is None:
        return
    with contextlib.suppress(OSError):  # Old kernels and sandboxes lack some options.
        sock.setsockopt(level, option, value)


class StallMonitor:
    """Makes durable connections retry every second during an outage, so that they resume soon after it."""

    def __init__(self, call_later: Callable[[float, Callable[[], None]], object]) -> None:
        self._call_later = call_later
        self._backoff_ms: dict[system.Socket, int] = {}

    def add(self, sock: system.Socket) -> None:
        """Monitors a socket until it is closed."""
        if not self._backoff_ms:
            self._call_later(STALL_CHECK_MS, self._check)
        self._backoff_ms[sock] = _BACKOFF_LONGEST_MS

    def _check(self) -> None:
        for sock, current_ms in list(self._backoff_ms.items()):
            if sock.fileno() < 0:
                del self._backoff_ms[sock]
                continue
            info = tcp_info(sock)
            wanted_ms = _BACKOFF_SHORTEST_MS if info.retransmits else _BACKOFF_LONGEST_MS
            if wanted_ms != current_ms:
                self._backoff_ms[sock] = wanted_ms
                _set(sock, TCP_RTO_MAX_MS, wanted_ms)
            if info.probes:
                _set(sock, socket.TCP_NODELAY, 1)  # Setting it sends data that was queued while there was no route.
        if self._backoff_ms:
            self._call_later(STALL_CHECK_MS, self._check)
