"""The messages between a node, its fork server and its library servers.

    node -> fork server             Fork (with the worker's stdout and stderr), End, Kill, Terminating, Load, StopServer
    fork server -> node             Forked | ForkFailed, Reaped, Loaded, ServerGone
    fork server -> library server   Fork, Load
    library server -> fork server   Forked (sent by the worker itself), Loaded, ServerGone

All three run the same version of ftray.
"""

import socket
from array import array
from collections.abc import Iterator
from contextlib import contextmanager

import msgspec

from ftray.base import system

MESSAGE_BYTES_MAX = 1 << 17


class Fork(msgspec.Struct, array_like=True, tag=1):
    """`start` is the `WorkerStart` of the worker, encoded. Two descriptors come with it."""

    worker_id: bytes
    start: bytes
    python: str = ""
    """The interpreter that the worker executes after the fork, if any."""
    server_id: int = 0
    """The library server that should fork it. If that cannot, the fork server does."""
    hash_seed: int | None = None
    """The hash seed of `python`, if it is not the cluster's."""


class Kill(msgspec.Struct, array_like=True, tag=2):
    worker_id: bytes


class End(msgspec.Struct, array_like=True, tag=6):
    worker_id: bytes
    grace_ms: float | None = None
    """If set, the processes that it has started get SIGTERM too, and all have this long to exit."""


class Terminating(msgspec.Struct, array_like=True, tag=7):
    """The node got SIGTERM: workers that get it too leave their exit to the node."""


class Forked(msgspec.Struct, array_like=True, tag=3):
    worker_id: bytes
    pid: int


class ForkFailed(msgspec.Struct, array_like=True, tag=4):
    worker_id: bytes
    error: str


class Reaped(msgspec.Struct, array_like=True, tag=5):
    """`status` is an exit code, or the negated signal number."""

    worker_id: bytes
    pid: int
    status: int
    left_processes: bool = False
    """The worker has exited by itself, and processes that it had started outside its group still run."""
    is_cut_off: bool = False
    """The worker was killed because its exit functions took too long."""


class Load(msgspec.Struct, array_like=True, tag=8):
    """Has a library server import modules. The first one starts it; the other fields are those of its profile."""

    server_id: int
    modules: tuple[str, ...]
    python: str = ""
    paths: tuple[str, ...] = ()
    assignment: bytes = b""
    named: tuple[str, ...] = ()
    hash_seed: int | None = None


class StopServer(msgspec.Struct, array_like=True, tag=9):
    server_id: int


class Loaded(msgspec.Struct, array_like=True, tag=10):
    server_id: int
    pid: int
    skipped: dict[str, str]
    """The modules whose import raised, with the error."""


class ServerGone(msgspec.Struct, array_like=True, tag=11):
    server_id: int
    reason: str
    unsafe: str = ""
    """The module whose import made forking unsafe, if that is the reason."""
    is_stale: bool = False
    """The server's libraries have changed on disk."""


Request = Fork | Kill | End | Terminating | Load | StopServer
Report = Forked | ForkFailed | Reaped | Loaded | ServerGone
encode = msgspec.msgpack.Encoder().encode
decode_request = msgspec.msgpack.Decoder(Request).decode
decode_report = msgspec.msgpack.Decoder(Report).decode


@contextmanager
def sockets_for_child() -> Iterator[tuple[system.Socket, system.Socket]]:
    """Our end of a new connection and that of the child which the block starts. Ours stays open unless that fails."""
    ours, theirs = system.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with theirs:
        try:
            yield ours, theirs
        except OSError:
            ours.close()
            raise


def receive(sock: system.Socket) -> tuple[bytes, tuple[int, ...]]:
    """One message and the descriptors that came with it, without waiting. Raises OSError.

    Not `socket.recv_fds`: it ignores its flags.
    """
    fds = array("i")
    flags = socket.MSG_DONTWAIT | socket.MSG_CMSG_CLOEXEC
    data, ancillary, _, _ = sock.recvmsg(MESSAGE_BYTES_MAX, socket.CMSG_SPACE(2 * fds.itemsize), flags)
    for level, kind, content in ancillary:
        if level == socket.SOL_SOCKET and kind == socket.SCM_RIGHTS:
            fds.frombytes(content[: len(content) - len(content) % fds.itemsize])
    return data, tuple(fds)
