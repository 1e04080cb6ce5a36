"""Serves the links of CLI clients. Each `ToolQuery` gets one `ToolReply`, with JSON or an error.

Rule: an internal error in a query that only reads fails that query, and not the node.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager
from typing import Any, NamedTuple, TypeVar

import msgspec

from ftray.exceptions import ProtocolError
from ftray.raylet.base.events import Event
from ftray.raylet.base.services import Services
from ftray.wire.messages import Message, ToolQuery, ToolReply
from ftray.wire.reactor import Link
from ftray.wire.threads import NoThreadError

T = TypeVar("T")

CHANGING = frozenset(("drain", "drain_watch", "drain_deadline", "record_history", "replicate", "stop", "usage"))
"""The queries that change the node's tables."""


class Query(NamedTuple):
    link: Link
    request: int
    arguments: dict[str, Any]

    def argument(self, name: str, kind: type[T], default: T | None = None) -> T:
        """Raises ValueError if it has another type, or is missing and has no default."""
        try:
            return msgspec.convert(self.arguments.get(name, default), kind)
        except msgspec.ValidationError as error:
            raise ValueError(f"invalid argument {name}: {error}") from None

    def reply(self, answer: Any) -> None:
        self.reply_encoded(json.dumps(answer).encode())

    def reply_encoded(self, payload: bytes) -> None:
        self.link.send(ToolReply(self.request), payload)

    def fail(self, error: str) -> None:
        self.link.send(ToolReply(self.request, error))

    @contextlib.contextmanager
    def reading(self) -> Iterator[None]:
        """Fails this query alone if the block raises. The block must not change the node's tables."""
        try:
            yield
        except ValueError as error:
            self.fail(str(error))
        except Exception as error:
            self.link.reactor.internal_error("a query", error, alone=True)
            self.fail(f"the node has had an internal error, see its log: {error!r:.300}")

    def later(self, step: Callable[..., object]) -> Callable[..., Any]:
        """Makes a callback of a further step, which is `reading`."""
        return lambda *arguments: self.reading()(step)(*arguments)

    async def reply_from_task(self, services: Services, work: Awaitable[Any]) -> None:
        """Replies with the result of `work`, which is `reading` but runs without the lock."""
        try:
            answer = await work
        except Exception:
            with services.locked(), self.reading():
                raise
        else:
            with services.locked(), self.reading():
                self.reply_encoded(msgspec.json.encode(answer))

    async def reply_from_thread(
        self, services: Services, turn: AbstractAsyncContextManager[Any], work: Callable[[], Any], context: str = ""
    ) -> None:
        """Replies with the result of blocking work, done while `turn` is held. `context` precedes its error."""
        try:
            async with turn:
                answer = await services.in_thread(work)
        except (OSError, ValueError, NoThreadError) as error:
            with services.locked():
                self.fail(f"{context}{error}")
        except Exception:
            with services.locked(), self.reading():
                raise
        else:
            with services.locked(), self.reading():
                self.reply(answer)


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
            handler = self._handlers[message.what]
            (handler if message.what in CHANGING else query.later(handler))(query)
        except ValueError as error:
            query.fail(str(error))

    def on_closed(self, link: Link, reason: str) -> None:
        self.on_disconnected.emit(link)
