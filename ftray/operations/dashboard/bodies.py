"""Limits the size and duration of a request's body, and disposes of what a route leaves unread.

Role: shell.
"""

from __future__ import annotations

import trio
from starlette.exceptions import HTTPException
from starlette.types import Message, Receive, Send

from ftray.operations.dashboard import limits


def too_large(size_bytes_max: int) -> HTTPException:
    return HTTPException(413, f"the request's body is larger than this route's limit of {size_bytes_max} bytes")


class LimitedBody:
    """The ASGI `receive` and `send` of a request that has a body."""

    def __init__(self, receive: Receive, send: Send, size_bytes_max: int) -> None:
        self._receive = receive
        self._send = send
        self._size_bytes_max = size_bytes_max
        self._size_bytes = 0
        self._complete = False

    async def receive(self) -> Message:
        if self._complete:
            return await self._receive()
        with trio.move_on_after(limits.STALL_S):
            message = await self._next()
            self._size_bytes += len(message.get("body", b""))
            if self._size_bytes > self._size_bytes_max:
                raise too_large(self._size_bytes_max)
            return message
        raise HTTPException(408, f"nothing of the request's body arrived for {limits.STALL_S:g} s")

    async def send(self, message: Message) -> None:
        if message["type"] == "http.response.start" and not self._complete:
            # The connection ends unless the rest of the body arrives in time, so the client must not use it again.
            message = {**message, "headers": [*message.get("headers", ()), (b"connection", b"close")]}
        if self._complete or message["type"] != "http.response.body" or message.get("more_body"):
            return await self._send(message)
        # Closing a socket with unread data resets it, and the client would lose the response.
        await self._send({**message, "more_body": True})
        with trio.move_on_after(limits.LINGER_S):
            await self._discard()
        # Hypercorn cannot end a request while its queue of body parts is full.
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._discard)
            await self._send({"type": "http.response.body"})
            nursery.cancel_scope.cancel()

    async def _next(self) -> Message:
        message = await self._receive()
        self._complete = not message.get("more_body")
        return message

    async def _discard(self) -> None:
        while not self._complete:
            await self._next()
