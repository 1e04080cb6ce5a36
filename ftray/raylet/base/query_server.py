"""Serves the links of CLI clients. Each `ToolQuery` gets one `ToolReply`, with an answer or an error.

Rules: a handler gets only arguments that fit their declaration (`wire/node_queries.py`). An internal error in a query
that only reads fails that query, and not the node.
"""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager
from functools import partial
from typing import Any, Final

from ftray.base.masking import Mask
from ftray.base.wire.messages import Message, ToolQuery, ToolReply
from ftray.base.wire.queries import NodeQuery
from ftray.base.wire.reactor import Link
from ftray.base.wire.threads import NoThreadError
from ftray.exceptions import ProtocolError
from ftray.raylet.base.events import Event
from ftray.raylet.base.services import Services
from ftray.raylet.base.viewer_masks import ViewerMasks


class Query[Q: NodeQuery[Any]]:
    """A query that has arrived, and the way to its sender."""

    # As a NamedTuple it would be shorter, but mypy would then accept any answer in `reply`.
    def __init__(self, link: Link, request: int, arguments: Q, mask: Mask | None = None) -> None:
        self.link = link
        self.request = request
        self.arguments: Final = arguments
        self.mask = mask
        """Set if the answer has text, and goes to a viewer. The handler of a log applies it to what it reads."""

    def reply[A](self: Query[NodeQuery[A]], answer: A) -> None:
        if self.mask is not None:
            answer = self.mask.fields(answer)
        self.link.send(ToolReply(self.request), self.arguments.encode_answer(answer))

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
        """Wraps a later step of this query in `reading`."""
        return lambda *arguments: self.reading()(step)(*arguments)

    async def reply_from_task[A](self: Query[NodeQuery[A]], services: Services, work: Awaitable[A]) -> None:
        """Replies with the result of `work`, which runs without the lock. An error in it fails only this query."""
        try:
            answer = await work
        except Exception:
            with services.locked(), self.reading():
                raise
        else:
            with services.locked(), self.reading():
                self.reply(answer)

    def reply_from_thread[A](
        self: Query[NodeQuery[A]],
        services: Services,
        lock: AbstractAsyncContextManager[Any],
        work: Callable[[], A],
        context: str = "",
    ) -> None:
        """Replies with the result of blocking work, done while `lock` is held. `context` precedes its error."""

        async def run() -> A:
            try:
                async with lock:
                    return await services.in_thread(work)
            except (OSError, ValueError, NoThreadError) as error:
                raise ValueError(f"{context}{error}") from None

        services.start(lambda: self.reply_from_task(services, run()))


class QueryServer:
    def __init__(self, masks: ViewerMasks) -> None:
        self._masks = masks
        self._handlers: dict[str, tuple[type[NodeQuery[Any]], Callable[[Query[Any]], None]]] = {}
        self._deferred: list[Callable[[], None]] = []
        self.on_disconnected: Event[[Link]] = Event()

    def register_later(self, register_some: Callable[[], None]) -> None:
        """Calls a function that registers handlers when the first query arrives.

        Most sessions of one node never get a query, so their start need not import the declarations. The function
        does its imports first: they may raise OSError, and it is then called again for the next query.
        """
        self._deferred.append(register_some)

    def register_deferred(self) -> None:
        """Raises ValueError if a module cannot be read."""
        while self._deferred:
            try:
                self._deferred[0]()
            except OSError as error:
                raise ValueError(f"the node cannot load the code that answers queries: {error}. Try again") from None
            del self._deferred[0]

    def register[Q: NodeQuery[Any]](self, kind: type[Q], handler: Callable[[Query[Q]], None]) -> None:
        """The handler replies at once or later, or raises ValueError to refuse the query."""
        self._handlers[kind.what] = kind, handler

    def on_message(self, link: Link, message: Message, payload: bytes | bytearray) -> None:
        if type(message) is not ToolQuery:
            raise ProtocolError(f"a raylet does not accept {type(message).__name__} from a CLI client")
        if (link.is_viewer or message.for_viewer) and _has_text(message.what):
            answer = partial(self._answer, link, message)
            self._masks.fetch(answer, lambda error: link.send(ToolReply(message.request, error)))
        else:
            self._answer(link, message, None)

    def _answer(self, link: Link, message: ToolQuery, mask: Mask | None) -> None:
        try:
            self.register_deferred()
            if message.what not in self._handlers:
                raise ValueError(f"unknown query {message.what!r}: use one of {', '.join(self._handlers)}")
            kind, handler = self._handlers[message.what]
            query = Query(link, message.request, kind.parse(message.arguments), mask)
            (handler if kind.changes_node else query.later(handler))(query)
        except ValueError as error:
            link.send(ToolReply(message.request, str(error)))

    def on_closed(self, link: Link, reason: str) -> None:
        self.on_disconnected.emit(link)


def _has_text(what: str) -> bool:
    from ftray.base.wire.viewers import TEXT_QUERIES  # It imports the declarations of all queries.

    return what in TEXT_QUERIES
