"""Opens the memory of the fork server's descendants for the listeners of their files.

Role: shell, in the fork server. A listener (`features/checkpoints/footprints/listener.py`) reads paths from the memory
of a worker's child processes. Under Yama's `ptrace_scope=1` only their ancestors may open it. Only processes of the
node's own user are served, and these can already run any code on the node.
"""

from __future__ import annotations

import os
import socket
from contextlib import suppress
from struct import Struct

MEMORY_SOCKET = "\0ftray-memory-%d"
TIMEOUT_S = 1.0
_CREDENTIALS = Struct("3i")


def listen() -> socket.socket | None:
    """None if the name is taken, as by a process of another container."""
    server = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
    try:
        server.bind(MEMORY_SOCKET % os.getpid())
        server.listen()
    except OSError:
        server.close()
        return None
    return server


def answer(server: socket.socket) -> None:
    """Serves one request, which is the id of a thread. A refusal closes the connection."""
    with suppress(OSError, ValueError), server.accept()[0] as client:
        if _CREDENTIALS.unpack(client.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))[1] == os.getuid():
            client.settimeout(TIMEOUT_S)
            with open(f"/proc/{int(client.recv(32))}/mem", "r+b", buffering=0) as memory:
                socket.send_fds(client, [b"."], [memory.fileno()])
