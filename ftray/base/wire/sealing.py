"""Encrypts an HTTP request and its response with the token, for a dashboard at an `http://` address.

Role: pure. The client posts the sealed request to `PATH`, and the response's body is the sealed response:

    salt(32), then records of length(u32) and AES-256-GCM ciphertext: the head, the parts of the body, an empty one

The key is HMAC-SHA256(token, direction + salts), so each message has its own, and a record's nonce is its number. A
response's key includes its request's salt, so it answers no other request. A request states its time, which limits
how long a recording can be replayed.

Rejected: TLS on the dashboard's port, bound to the token as other links are. It does not pass a reverse proxy, and
whoever can block it could force a fallback. A challenge from the server: a load balancer picks any head.
"""

from __future__ import annotations

import hmac
from collections.abc import Sequence
from struct import Struct

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

PATH = "/api/sealed"
CONTENT_TYPE = "application/x-ftray-sealed"
SEALED = "Sealed"
BEARER = 'Bearer realm="ftray"'
BEARER_OR_SEALED = f"{BEARER}, {SEALED}"
"""The challenges of a status 401: at `PATH`, of a release that does not know it, and at any other path."""
SALT_BYTES = 32
RECORD_BYTES = 64 << 10
AGE_S_MAX = 15 * 60
"""A proxy may hold a request back until a slow upload is complete."""
WRONG_TIME = 425
"""The status for a request whose time differs from the server's by more than that."""
_LENGTH = Struct("<I")
_TAG_BYTES = 16


class SealError(ValueError):
    """The message was sealed with another token, or has been changed."""


class RequestHead(msgspec.Struct, frozen=True):
    method: str
    target: str
    """The path and the query."""
    size_bytes: int
    time_s: float


class ResponseHead(msgspec.Struct, frozen=True):
    status: int
    headers: list[tuple[bytes, bytes]]
    time_s: float


def _cipher(token: str, request_salt: bytes, salt: bytes) -> AESGCM:
    direction = b"ftray sealed response" if request_salt else b"ftray sealed request"
    return AESGCM(hmac.digest(token.lower().encode(), direction + request_salt + salt, "sha256"))


class Sealer:
    """Seals one message: `begin`, `seal` for each part of the body, and `end`. A response has a `request_salt`."""

    def __init__(self, token: str, salt: bytes, request_salt: bytes = b"") -> None:
        self.salt = salt
        self._cipher = _cipher(token, request_salt, salt)
        self._count = 0

    def begin(self, head: RequestHead | ResponseHead) -> bytes:
        return self.salt + self._record(msgspec.msgpack.encode(head))

    def seal(self, data: bytes) -> bytes:
        return b"".join(self._record(data[at : at + RECORD_BYTES]) for at in range(0, len(data), RECORD_BYTES))

    def end(self) -> bytes:
        return self._record(b"")

    def _record(self, data: bytes) -> bytes:
        sealed = self._cipher.encrypt(self._count.to_bytes(12), data, None)
        self._count += 1
        return _LENGTH.pack(len(sealed)) + sealed


class Opener:
    """Opens one message, which any of the `tokens` may have sealed. It keeps at most one record."""

    def __init__(self, tokens: Sequence[str], request_salt: bytes = b"") -> None:
        self._tokens = tokens
        self._request_salt = request_salt
        self._buffer = bytearray()
        self._cipher: AESGCM | None = None
        self._count = 0
        self.salt = b""
        self.token = ""
        self.head = b""
        """The encoded head, once it has arrived."""
        self.is_complete = False

    def feed(self, data: bytes) -> bytes:
        """Returns the part of the body that the data completes. Raises SealError."""
        buffer = self._buffer
        buffer += data
        if not self.salt and len(buffer) >= SALT_BYTES:
            self.salt = bytes(buffer[:SALT_BYTES])
            del buffer[:SALT_BYTES]
        parts = []
        while self.salt and not self.is_complete and len(buffer) >= _LENGTH.size:
            end = _LENGTH.size + _LENGTH.unpack_from(buffer)[0]
            if end > _LENGTH.size + RECORD_BYTES + _TAG_BYTES:
                raise SealError("a record is too long")
            if len(buffer) < end:
                break
            part = self._open(bytes(buffer[_LENGTH.size : end]))
            del buffer[:end]
            self.is_complete = not part
            if self.head:
                parts.append(part)
            else:
                self.head = part
        if self.is_complete and buffer:
            raise SealError("data follows the last record")
        return b"".join(parts)

    def _open(self, record: bytes) -> bytes:
        nonce = self._count.to_bytes(12)
        self._count += 1
        for token in [self.token] if self._cipher else self._tokens:
            cipher = self._cipher or _cipher(token, self._request_salt, self.salt)
            try:
                part = cipher.decrypt(nonce, record, None)
            except InvalidTag:
                continue
            self.token = token
            self._cipher = cipher
            return part
        raise SealError("it was sealed with another token, or changed on its way")
