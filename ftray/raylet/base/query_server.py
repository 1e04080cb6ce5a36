"""Serves the links of CLI clients. Each `ToolQuery` gets one `ToolReply`, with JSON or an error."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any, NamedTuple

from ftray.exceptions import ProtocolError
from ftray.raylet.base.events import Event
from ftray.wire.messages import Message, ToolQuery, ToolReply
from ftray.wire.reactor import Link


class Query(NamedTuple):
    link: Link
    request: int
    arguments: dict[str, Any]

    def reply(self, answer: Any) -> None:
        self.link.send(ToolReply(self.request), json.dumps(answer).encode())

    def reply_encoded(self, payload: bytes) -> None:
        self.link.send(ToolReply(self.request), payload)

    def fail(self, error: str) -> None:
        self.link.send(ToolReply(self.request, error))


class QueryServer:
    """`handlers` has one for each query name. It replies at once or later, or raises ValueError for bad arguments."""

    def __init__(self, handlers: dict[str, Callable[[Query], None]]) -> None:
        self._handlers = handlers
        self.on_disconnected: Event[[Link]] = Event()

    def register(self, what: str, handler: Callable[[Query], None]) -> None:
        self._handlers[what] = handler

    def on_message(self, link: Link, message: Message, payload: bytes | bytearray) -> None:
        if type(message) is not ToolQuery:
            raise ProtocolError(f"a raylet does not accept {type(message).__name__} from a CLI client")
        query = Query(link, message.request, message.arguments)
        try:
            if message.what not in self._handlers:
                raise ValueError(f"unknown query {message.what!r}: use one of {', '.join(self._handlers)}")
            self._handlers[message.what](query)
        except ValueError as error:
            query.fail(str(error))

    def on_closed(self, link: Link, reason: str) -> None:
        self.on_disconnected.emit(link)
