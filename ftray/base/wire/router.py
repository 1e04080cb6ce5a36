"""Maps message types to their handlers, so that a link can serve components that it does not import.

Role: pure. The owner of a link has one router for each kind of sender.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from ftray.base.wire.values import Message
from ftray.exceptions import ProtocolError


class Router[*Sender]:
    """Handlers get the sender before the message; those of a `Router[()]` get none. Errors name it as `senders`."""

    def __init__(self, senders: str) -> None:
        self._senders = senders
        self.routes: dict[type[Message], tuple[Callable[..., object], bool]] = {}

    def register[M: Message](self, kind: type[M], handler: Callable[[*Sender, M], object]) -> None:
        assert kind not in self.routes, f"{kind.__name__} already has a handler"
        self.routes[kind] = handler, False

    def register_with_payload[M: Message](self, kind: type[M], handler: Callable[[*Sender, M, bytes], object]) -> None:
        assert kind not in self.routes, f"{kind.__name__} already has a handler"
        self.routes[kind] = handler, True

    def dispatch(self, message: Message, payload: bytes | bytearray, *sender: *Sender) -> None:
        """Raises ProtocolError for a message without a handler."""
        route = self.routes.get(type(message))
        if route is None:
            raise ProtocolError(f"this process does not accept {type(message).__name__} from {self._senders}")
        if route[1]:
            route[0](*sender, message, bytes(payload))
        else:
            route[0](*sender, message)


def decode_payload[T](decode: Callable[[bytes], T], message: Message, payload: bytes) -> T:
    """Raises ProtocolError, which closes only the sender's link, if one of msgspec's decoders rejects the payload."""
    try:
        return decode(payload)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise ProtocolError(f"a malformed {type(message).__name__}: {error}") from None
