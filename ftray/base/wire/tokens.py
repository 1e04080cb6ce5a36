"""The tokens that a cluster accepts, and the phases of their rotation.

Role: pure. A cluster has one token. The *viewer token* is derived from it and from the number of rotations, so it needs
no storage and reveals nothing. docs/internals/tokens.md describes the protocol.

Rule: a rotation takes its next step only when every node has taken the last one. So two nodes are at most one step
apart, and each accepts the token that the other uses.
"""

from __future__ import annotations

import enum
import hmac
from typing import NamedTuple

_VIEWER_MARK = b"viewer"
"""Starts a viewer token, so that its holder gets a clear error before anything is tried."""
_VIEWER_SECRET_BYTES = 26
RANDOM_BYTES = 24
_FIELD_BYTES = 4
_FINGERPRINT_BYTES = 16

VIEWER_REFUSAL = "a viewer token only inspects a cluster, and this needs the cluster's own token"


class Phase(enum.IntEnum):
    """The phases in their order. The last is followed by the first."""

    SETTLED = 0
    """There is one token."""
    OFFERED = 1
    """The old token is used, and the new one is accepted too."""
    SWITCHED = 2
    """The new token is used, and the old one is still accepted."""


def rotation_at(step: int) -> int:
    """How many rotations have begun at a step."""
    return (step + len(Phase) - 1) // len(Phase)


class Tokens(NamedTuple):
    """The tokens at one step. In a rotation of the viewer token alone, `old` and `new` are equal."""

    new: bytes
    old: bytes = b""
    """Empty in the phase SETTLED."""
    step: int = 0
    """Counts the changes of phase since the cluster's first start."""

    def __repr__(self) -> str:
        return f"<Tokens at step {self.step}>"

    @property
    def phase(self) -> Phase:
        return Phase(self.step % len(Phase))

    @property
    def rotation(self) -> int:
        return rotation_at(self.step)

    @property
    def accepted(self) -> tuple[bytes, ...]:
        """The token in use comes first."""
        if not self.old:
            return (self.new,)
        return (self.old, self.new) if self.phase is Phase.OFFERED else (self.new, self.old)

    @property
    def in_use(self) -> bytes:
        return self.accepted[0]

    def of_viewers(self) -> Tokens:
        """The viewer tokens at the same step."""
        old = self.old and _viewer_token(self.old, self.rotation - 1)
        return Tokens(_viewer_token(self.new, self.rotation), old, self.step)

    def with_viewers(self) -> tuple[bytes, ...]:
        """All accepted tokens of both kinds."""
        return (*self.accepted, *self.of_viewers().accepted)

    def offer(self, token: bytes) -> Tokens:
        """The first step of a rotation."""
        assert self.phase is Phase.SETTLED
        return Tokens(token, self.new, self.step + 1)

    def advance(self) -> Tokens:
        """The next step of a rotation that has begun."""
        assert self.phase is not Phase.SETTLED
        return Tokens(self.new, self.old if self.phase is Phase.OFFERED else b"", self.step + 1)


def _viewer_token(token: bytes, rotation: int) -> bytes:
    return _VIEWER_MARK + hmac.digest(token, b"ftray viewer %d" % rotation, "sha256")[:_VIEWER_SECRET_BYTES]


def is_viewer_token(token: bytes) -> bool:
    return token.startswith(_VIEWER_MARK)


def is_viewer_text(text: str) -> bool:
    """Like `is_viewer_token`, for what a user has given as a token's hexadecimal text."""
    return text.strip().startswith(_VIEWER_MARK.hex())


def fingerprint(token: bytes) -> bytes:
    """Identifies a token without revealing it."""
    return hmac.digest(token, b"ftray fingerprint", "sha256")[:_FINGERPRINT_BYTES]


def issue(cluster_id: bytes, rotation: int, random: bytes) -> bytes:
    """The token of a rotation, from `RANDOM_BYTES` random bytes. It names its cluster and its rotation, so a head that
    has missed the rotation can tell it from a mistake. That mark grants nothing."""
    body = random + rotation.to_bytes(_FIELD_BYTES, "big")
    return body + hmac.digest(body, b"ftray issued for" + cluster_id, "sha256")[:_FIELD_BYTES]


def issued_in(cluster_id: bytes, token: bytes) -> int:
    """The rotation of this cluster that has made the token, or 0."""
    rotation = int.from_bytes(token[RANDOM_BYTES : RANDOM_BYTES + _FIELD_BYTES], "big")
    return rotation if token == issue(cluster_id, rotation, token[:RANDOM_BYTES]) else 0
