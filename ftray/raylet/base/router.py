"""Maps message types to their handlers. `raylet.py` fills one router for each kind of sender, once."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Generic, TypeVar

from ftray.exceptions import ProtocolError
from ftray.wire.messages import Message

Sender = TypeVar("Sender")
M = TypeVar("M", bound=Message)


class Router(Generic[Sender]):
    """`senders` describes them in errors."""

    def __init__(self, senders: str) -> None:
        self._senders = senders
        self._routes: dict[type[Message], tuple[Callable[..., object], bool]] = {}

    def register(self, kind: type[M], handler: Callable[[Sender, M], object]) -> None:
        assert kind not in self._routes, f"{kind.__name__} already has a handler"
        self._routes[kind] = handler, False

    def register_with_payload(self, kind: type[M], handler: Callable[[Sender, M, bytes], object]) -> None:
        assert kind not in self._routes, f"{kind.__name__} already has a handler"
        self._routes[kind] = handler, True

    def dispatch(self, sender: Sender, message: Any, payload: bytes | bytearray = b"") -> None:
        """Raises ProtocolError for a message without a handler."""
        route = self._routes.get(type(message))
        if route is None:
            raise ProtocolError(f"a raylet does not accept {type(message).__name__} from {self._senders}")
        if route[1]:
            route[0](sender, message, bytes(payload))
        else:
            route[0](sender, message)
