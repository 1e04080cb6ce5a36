"""Reports each message that a simulated process is about to write or to handle.

Role: a tap on `Link`, for the forked process of one run. It changes no behaviour by itself.

Rule: a message that wraps another has the name of the inner one. Messages are found in a link's output, and not in
`Link.send`, because hot paths append prepared frames.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, Literal, get_args

from ftray.base.wire import reactor
from ftray.base.wire.frames import PREFIX
from ftray.base.wire.messages import ANY_MESSAGE, decode
from ftray.base.wire.node_messages import FromRemoteClient, SequencedMessage, ToRemoteClient
from ftray.base.wire.reactor import Link
from ftray.sim.kernel.sockets import Endpoint

_WRAPPERS = (FromRemoteClient, ToRemoteClient, SequencedMessage)
NAMES = tuple(each.__name__ for each in get_args(ANY_MESSAGE) if each not in _WRAPPERS)


def name_of(header: bytes) -> str:
    message: Any = decode(header)
    while isinstance(message, _WRAPPERS):
        message = decode(message.header)
    return type(message).__name__


def watch(on_message: Callable[[Literal["send", "receive"], str, Endpoint | None], object]) -> None:
    """Calls `on_message` for each further message, in the thread that sends or receives, with a sender's socket. It may
    block."""
    flush = Link.flush
    reported_bytes: dict[Link, int] = {}
    """How much of each link's unsent output has been reported already."""

    def reporting_flush(link: Link) -> None:
        if link.handshake is None:
            for header in list(_headers(_unsent(link), reported_bytes.pop(link, 0))):
                on_message("send", name_of(header), getattr(link.sock, "endpoint", None))
        flush(link)
        if link.handshake is None and link.out:
            reported_bytes[link] = len(_unsent(link))

    def reporting_decode(header: bytes) -> Any:
        on_message("receive", name_of(header), None)
        return decode(header)

    Link.flush = reporting_flush  # type: ignore[method-assign, assignment]
    reactor.decode = reporting_decode  # type: ignore[attr-defined, assignment]


def _unsent(link: Link) -> bytes | bytearray:
    return b"".join([*link.ahead, link.out]) if link.ahead else link.out


def _headers(frames: bytes | bytearray, start: int) -> Iterator[bytes]:
    while start < len(frames):
        header_bytes, payload_bytes = PREFIX.unpack_from(frames, start)
        start += PREFIX.size + header_bytes
        yield bytes(frames[start - header_bytes : start])
        start += payload_bytes
