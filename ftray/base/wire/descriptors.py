"""Passes descriptors over unix sockets (SCM_RIGHTS), so that a node can give a driver its shared memory.

Role: shell, both ends. Workers inherit that descriptor. A driver is not a child of its node, so it requests the
descriptor on a separate connection, which closes after the reply.

Rejected: opening `/proc/<node pid>/fd/<n>` (fails with fewer privileges than the node, under some security profiles,
and where `/proc` is hidden); the link to the raylet (the reactor would have to check for descriptors on every read).
"""

from __future__ import annotations

import socket
from array import array

from ftray.base import system
from ftray.base.wire.frames import encode_frame
from ftray.base.wire.handshake import NONCE_BYTES, ROLE_CLIENT, ClientHandshake, TokenSource
from ftray.base.wire.messages import OpenStore, encode
from ftray.base.wire.reactor import Link, parse_endpoint
from ftray.exceptions import ProtocolError


def receive_fds(sock: system.Socket, count_max: int) -> tuple[bytes, list[int]]:
    """Receives from `socket.send_fds`, one byte per descriptor. Raises OSError.

    The descriptors are close-on-exec, which `socket.recv_fds` cannot do because it ignores its flags.
    """
    fds = array("i")
    space = socket.CMSG_LEN(count_max * fds.itemsize)
    data, ancillary, _, _ = sock.recvmsg(count_max, space, socket.MSG_CMSG_CLOEXEC)
    for level, kind, content in ancillary:
        if level == socket.SOL_SOCKET and kind == socket.SCM_RIGHTS:
            fds.frombytes(content[: len(content) - len(content) % fds.itemsize])
    return data, list(fds)


def fetch_store_fd(endpoint: str, tokens: TokenSource, cluster_id: bytes, timeout_s: float) -> int:
    """Returns the descriptor; the caller closes it. Raises OSError (TimeoutError without a reply), handshake errors."""
    family, address = parse_endpoint(endpoint)
    with system.Socket(family, socket.SOCK_STREAM) as sock:
        sock.settimeout(timeout_s)
        sock.connect(address)
        handshake = ClientHandshake(tokens, ROLE_CLIENT, cluster_id, system.urandom(NONCE_BYTES))
        sock.sendall(handshake.greet())
        while not handshake.done:
            data = sock.recv(256)
            if not data:
                raise ConnectionResetError("the node closed the connection")
            sock.sendall(handshake.receive(data))
        sock.sendall(encode_frame(encode(OpenStore()), 0))
        answer, fds = receive_fds(sock, 1)
    if not answer:
        raise ConnectionResetError("the node closed the connection")
    if not fds:
        raise OSError("cannot receive the object store's descriptor: this process may have too many open files")
    return fds[0]


def send_store_fd(link: Link, fd: int) -> None:
    """Answers `OpenStore` and closes the link. Raises ProtocolError unless the link is a unix socket."""
    if link.sock.family != socket.AF_UNIX:
        raise ProtocolError("the object store's descriptor is only sent over the node's unix socket")
    try:
        system.send_fds(link.sock, [b"\0"], [fd])
    except OSError as error:
        link.close(f"the descriptor could not be sent: {error}")
    else:
        link.close("the descriptor was sent")
