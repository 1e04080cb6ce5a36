"""Sends a request to a dashboard at an `http://` address, encrypted with the token (`wire/sealing.py`).

Role: shell.
"""

from __future__ import annotations

import os
import time
from typing import Any

import httpx
import msgspec

from ftray.base.wire import sealing
from ftray.base.wire.handshake import release_mismatch
from ftray.base.wire.sealing import Opener, RequestHead, ResponseHead, Sealer
from ftray.exceptions import ProtocolVersionError


class SealedClient:
    def __init__(self, http: httpx.Client) -> None:
        self._http = http
        self._clock_offset_s = 0.0
        """How far the clock of the last server is ahead of this one."""

    def request(
        self, url: str, token: str, method: str, path: str, timeout: httpx.Timeout, **options: Any
    ) -> httpx.Response:
        """Returns the response inside, or an error of a proxy or of the token. Raises httpx's errors, and
        ProtocolVersionError."""
        inner = httpx.Request(method, f"http://dashboard{path}", **options)
        response = self._exchange(url, token, inner, timeout)
        return self._exchange(url, token, inner, timeout) if response.status_code == sealing.WRONG_TIME else response

    def _exchange(self, url: str, token: str, inner: httpx.Request, timeout: httpx.Timeout) -> httpx.Response:
        body = inner.read()
        head = RequestHead(inner.method, inner.url.raw_path.decode(), len(body), time.time() + self._clock_offset_s)
        sealer = Sealer(token, os.urandom(sealing.SALT_BYTES))
        content = b"".join((sealer.begin(head), sealer.seal(body), sealer.end()))
        headers = {"content-type": sealing.CONTENT_TYPE}
        outer = self._http.post(url + sealing.PATH, content=content, headers=headers, timeout=timeout)
        challenge = outer.headers.get("www-authenticate", "")
        if challenge == sealing.BEARER:
            raise ProtocolVersionError(release_mismatch(f"the dashboard at {url}", b""))
        if challenge == sealing.BEARER_OR_SEALED or outer.status_code == httpx.codes.NOT_FOUND:
            raise httpx.DecodingError(f"it has no route {sealing.PATH}: check the address's path, and that of a proxy")
        if outer.is_error:
            return outer
        opener = Opener([token], sealer.salt)
        try:
            body = opener.feed(outer.content)
        except sealing.SealError:
            body = b""
        if not opener.is_complete:
            raise httpx.DecodingError("its reply is not sealed with the token, so it is not this cluster's dashboard")
        reply = msgspec.msgpack.decode(opener.head, type=ResponseHead)
        self._clock_offset_s = reply.time_s - time.time()
        return httpx.Response(reply.status, headers=reply.headers, content=body)
