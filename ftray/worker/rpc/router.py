"""Routes the messages of a link to the components that registered for their types.

Role: shell, under the runtime's lock. It lets a connection serve the layers above it without importing them.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

from ftray.wire.messages import Message
from ftray.wire.reactor import Link

M = TypeVar("M")


class Router:
    """Has at most one handler for each message type."""

    def __init__(self) -> None:
        self._handlers: dict[type, Callable[[Any], object]] = {}
        self._raw_handlers: dict[type, Callable[[Link, Any, bytes | bytearray], object]] = {}

    def register(self, kind: type[M], handler: Callable[[M], object]) -> None:
        self._check_free(kind)
        self._handlers[kind] = handler

    def register_raw(self, kind: type[M], handler: Callable[[Link, M, bytes | bytearray], object]) -> None:
        """Registers a handler that also takes the link and the payload."""
        self._check_free(kind)
        self._raw_handlers[kind] = handler

    def _check_free(self, kind: type) -> None:
        if kind in self._handlers or kind in self._raw_handlers:
            raise ValueError(f"{kind.__name__} already has a handler")

    def dispatch(self, link: Link, message: Message, payload: bytes | bytearray) -> bool:
        """Calls the message's handler. False if it has none."""
        kind = type(message)
        if (handler := self._handlers.get(kind)) is not None:
            handler(message)
        elif (raw_handler := self._raw_handlers.get(kind)) is not None:
            raw_handler(link, message, payload)
        else:
            return False
        return True
