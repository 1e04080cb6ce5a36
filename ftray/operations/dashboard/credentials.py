"""Checks the cluster's token, and derives login tickets and browser sessions from it.

Role: logic. Everything is signed with the token, so no server stores anything and a restart logs nobody out. A
session has the rights of the token that has signed it, and ends when that is retired.

A session has two parts, a cookie and a key. Browsers send a cookie to every port of its host, so any other local web
server can learn it. The key stays in the page's storage, which belongs to one port, and the API needs both.
"""

from __future__ import annotations

import hmac

from ftray.base.wire.tokens import Tokens, is_viewer_token
from ftray.operations.client.transport.admission import tunnel_key

TICKET_LIFETIME_S = 15 * 60
SESSION_LIFETIME_S = 7 * 24 * 3600


class Credentials:
    def __init__(self, token: bytes) -> None:
        self._token = token
        self.is_viewer = is_viewer_token(token)

    def is_token(self, text: str) -> bool:
        return _same(text.strip().lower(), self._token.hex())

    def is_tunnel_key(self, text: str) -> bool:
        return _same(text, tunnel_key(self._token))

    def ticket(self, now_s: float) -> str:
        """The secret of a login link. It expires soon, since links stay in terminals and browser histories."""
        return self._signed("ticket", f"{int(now_s) + TICKET_LIFETIME_S}")

    def is_ticket(self, text: str, now_s: float) -> bool:
        return self._is_valid("ticket", text, now_s)

    def cookie(self, now_s: float, nonce: bytes) -> str:
        return self._signed("cookie", f"{int(now_s) + SESSION_LIFETIME_S}.{nonce.hex()}")

    def is_cookie(self, text: str, now_s: float) -> bool:
        return self._is_valid("cookie", text, now_s)

    def key(self, cookie: str) -> str:
        return self._signature("key", cookie)

    def is_key(self, text: str, cookie: str) -> bool:
        return _same(text, self.key(cookie))

    def _is_valid(self, purpose: str, text: str, now_s: float) -> bool:
        claim = text.rpartition(".")[0]
        return _same(text, self._signed(purpose, claim)) and now_s < int(claim.partition(".")[0])

    def _signed(self, purpose: str, claim: str) -> str:
        return f"{claim}.{self._signature(purpose, claim)}"

    def _signature(self, purpose: str, claim: str) -> str:
        return hmac.digest(self._token, _encoded(f"ftray dashboard {purpose} {claim}"), "sha256")[:20].hex()


def accepted_credentials(tokens: Tokens) -> list[Credentials]:
    return [Credentials(token) for token in tokens.with_viewers()]


def _same(given: str, expected: str) -> bool:
    return hmac.compare_digest(_encoded(given), _encoded(expected))


def _encoded(text: str) -> bytes:
    return text.encode("utf-8", "backslashreplace")
