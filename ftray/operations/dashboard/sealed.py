"""Opens the sealed requests of ftray's own clients (`wire/sealing.py`), and seals the responses.

Role: shell. An ASGI middleware in front of the guard, which sees an ordinary request with the token that has sealed it.
"""

from __future__ import annotations

import os
import sys
import time
from urllib.parse import unquote

import msgspec
import trio
from starlette.exceptions import HTTPException
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from ftray.base.wire import sealing
from ftray.base.wire.keyring import Keyring
from ftray.base.wire.sealing import Opener, RequestHead, ResponseHead, Sealer, SealError
from ftray.base.wire.tokens import is_viewer_text
from ftray.operations.dashboard import limits
from ftray.operations.dashboard.bodies import LimitedBody
from ftray.operations.dashboard.replies import error_reply


class SealedRequests:
    def __init__(self, app: ASGIApp, keyring: Keyring) -> None:
        self._app = app
        self._keyring = keyring
        self._seen: dict[bytes, float] = {}
        """The salts of the requests that could change something, and until when a replay would be in time."""

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope.get("method") != "POST" or scope["path"] != sealing.PATH:
            return await self._app(scope, receive, send)
        outer = LimitedBody(receive, send, sys.maxsize)  # The guard limits what is inside.
        exchange = _Exchange(Opener([each.hex() for each in self._keyring.read().with_viewers()]), outer)
        try:
            head = await exchange.read_head()
        except ValueError, HTTPException, trio.TooSlowError:
            headers = {"www-authenticate": sealing.SEALED}
            refusal = error_reply(401, "the request is not sealed with this cluster's token", headers)
            return await refusal(scope, outer.receive, outer.send)
        app = self._choose(head, exchange.opener)
        await app(_inner_scope(scope, head, exchange.opener.token), exchange.receive, exchange.send)

    def _choose(self, head: RequestHead, opener: Opener) -> ASGIApp:
        now_s = time.time()
        if not abs(now_s - head.time_s) <= sealing.AGE_S_MAX:
            return error_reply(sealing.WRONG_TIME, "the request is too old, or the clocks of the two machines differ")
        if head.method != "GET" and not is_viewer_text(opener.token):
            if opener.salt in self._seen:
                return error_reply(409, "this request is a replay: something on the network has repeated it")
            self._seen[opener.salt] = head.time_s + sealing.AGE_S_MAX
            while self._seen[oldest := next(iter(self._seen))] < now_s:
                del self._seen[oldest]
        return self._app


class _Exchange:
    """The ASGI `receive` and `send` of the request inside."""

    def __init__(self, opener: Opener, outer: LimitedBody) -> None:
        self.opener = opener
        self._outer = outer
        self._first: bytes | None = None
        """The part of the body that came with the head."""

    async def read_head(self) -> RequestHead:
        with trio.fail_after(limits.IDLE_S):
            while not self.opener.head:
                self._first = await self._read()
        self._sealer = Sealer(self.opener.token, os.urandom(sealing.SALT_BYTES), self.opener.salt)
        return msgspec.msgpack.decode(self.opener.head, type=RequestHead)

    async def _read(self) -> bytes:
        message = await self._outer.receive()
        data = self.opener.feed(message.get("body", b""))
        if not message.get("more_body") and not (self.opener.is_complete and self.opener.head):
            raise SealError("it is cut off")
        return data

    async def receive(self) -> Message:
        data, self._first = self._first, None
        try:
            while data is None:
                if not self.opener.is_complete:
                    data = await self._read()
                elif (message := await self._outer.receive())["type"] == "http.disconnect":
                    return message
        except SealError:
            return {"type": "http.disconnect"}
        return {"type": "http.request", "body": data, "more_body": not self.opener.is_complete}

    async def send(self, message: Message) -> None:
        if message["type"] == "http.response.start":
            headers = [(b"content-type", sealing.CONTENT_TYPE.encode()), (b"cache-control", b"no-store")]
            await self._outer.send({"type": "http.response.start", "status": 200, "headers": headers})
            body = self._sealer.begin(ResponseHead(message["status"], list(message.get("headers", ())), time.time()))
            has_more = True
        else:
            has_more = message.get("more_body", False)
            body = self._sealer.seal(message.get("body", b"")) + (b"" if has_more else self._sealer.end())
        await self._outer.send({"type": "http.response.body", "body": body, "more_body": has_more})


def _inner_scope(scope: Scope, head: RequestHead, token: str) -> Scope:
    path, _, query = head.target.partition("?")
    headers = [(name, value) for name, value in scope["headers"] if name == b"host"]
    headers.append((b"authorization", f"Bearer {token}".encode()))
    if head.size_bytes:
        headers.append((b"content-length", b"%d" % head.size_bytes))
    inner = {"method": head.method, "path": unquote(path), "raw_path": path.encode(), "query_string": query.encode()}
    return {**scope, **inner, "headers": headers}
