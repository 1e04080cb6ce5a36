"""Runs a handshake on a socket, and wraps that in TLS when the handshake says so.

Role: shell, for every kind of link. It imports `ssl` only for a link that is encrypted.
"""

from __future__ import annotations

import contextlib
from struct import Struct
from typing import Any

from ftray.base.wire.endpoints import AF_UNIX
from ftray.base.wire.handshake import NO_PORTS, ClientHandshake, ServerHandshake

_PORTS = Struct("<HH")


def local_ports(sock: Any, server_side: bool) -> bytes:
    """The client's and the server's port of a TCP connection that stays on this machine, or else NO_PORTS."""
    if sock.family != AF_UNIX:
        with contextlib.suppress(OSError):  # The connection is broken, as its first read will tell.
            own, other = sock.getsockname(), sock.getpeername()
            if own[0] == other[0] or (own[0].startswith("127.") and other[0].startswith("127.")):
                return _PORTS.pack(other[1], own[1]) if server_side else _PORTS.pack(own[1], other[1])
    return NO_PORTS


def binding_of(sock: Any) -> bytes:
    """What identifies the server's certificate; empty for a socket that does not encrypt."""
    return bytes(getattr(sock, "binding", b""))


def is_encrypted(sock: Any) -> bool:
    return hasattr(sock, "binding")


def with_tls(sock: Any, tls_dir: str, session_dir: str | None = None, pinned: bytes = b"") -> Any:
    """Begins a new TLS session on the connection of `sock`. Only a server has a `session_dir`. Raises OSError."""
    from ftray.base.wire.tls_socket import TlsSocket

    return TlsSocket(sock.plain if is_encrypted(sock) else sock, tls_dir, session_dir, pinned)


def advance(
    handshake: ClientHandshake | ServerHandshake, sock: Any, data: bytes, tls_dir: str, session_dir: str = ""
) -> Any:
    """Feeds received bytes to the handshake, and sends its answer, which always fits the socket's empty buffer.

    Returns the socket to use from now on. Raises OSError, and the errors of the handshake.
    """
    answer = handshake.receive(data, binding_of(sock))
    if handshake.starts_tls and isinstance(handshake, ClientHandshake):
        sock = with_tls(sock, tls_dir)
    if answer:
        sock.send(answer)
    if handshake.starts_tls and isinstance(handshake, ServerHandshake):
        sock = with_tls(sock, tls_dir, session_dir)
    return sock
