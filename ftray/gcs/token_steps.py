"""The GCS records of the steps of token rotations.

Role: pure. Each step has a key of its own, which is written once, so of two concurrent rotations one wins. A record
has each of its two tokens encrypted with the other: whoever has either learns both. The records of a finished rotation
are emptied, apart from the last, which has no token.
"""

from __future__ import annotations

import hashlib
import hmac

import msgspec

from ftray.base.wire.tokens import Phase, Tokens, fingerprint, issued_in, rotation_at
from ftray.exceptions import AuthenticationError


class Step(msgspec.Struct, frozen=True):
    number: int
    new_fingerprint: bytes
    old_fingerprint: bytes = b""
    sealed_new: bytes = b""
    sealed_old: bytes = b""


def key_of(number: int) -> bytes:
    return number.to_bytes(8, "big")


def encode(tokens: Tokens) -> bytes:
    new = fingerprint(tokens.new)
    if not tokens.old:
        return msgspec.msgpack.encode(Step(tokens.step, new))
    old = fingerprint(tokens.old)
    sealed = _masked(tokens.new, tokens.old, new), _masked(tokens.old, tokens.new, old)
    return msgspec.msgpack.encode(Step(tokens.step, new, old, *sealed))


def follow(known: Tokens, record: bytes, cluster_id: bytes) -> Tokens:
    """The tokens after a step's record, for the holder of `known`. A step that is not later changes nothing.

    Raises AuthenticationError if all known tokens were retired, and ValueError for a malformed record.
    """
    step = msgspec.msgpack.decode(record, type=Step)
    if step.number <= known.step:
        return known
    for token in known.accepted:
        if fingerprint(token) == step.new_fingerprint:
            return Tokens(token, _masked(step.sealed_old, token, step.old_fingerprint), step.number)
        if fingerprint(token) == step.old_fingerprint:
            return Tokens(_masked(step.sealed_new, token, step.new_fingerprint), token, step.number)
    rotation = rotation_at(step.number)
    if issued_in(cluster_id, known.new) > rotation:  # The record is from a head that lags.
        return Tokens(known.new, step=rotation * len(Phase))
    raise AuthenticationError("the cluster's token was rotated: set FTRAY_TOKEN to the new one (`ftray token show`)")


def _masked(data: bytes, key: bytes, purpose: bytes) -> bytes:
    """Encrypts or decrypts a token. `purpose` is that token's fingerprint, so no mask is used for two."""
    mask = hashlib.shake_256(hmac.digest(key, b"ftray seal" + purpose, "sha256")).digest(len(data))
    return bytes(left ^ right for left, right in zip(data, mask))
