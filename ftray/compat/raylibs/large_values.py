"""Values of any size in the key-value store, for Serve's checkpoints, which contain the applications' arguments.

Role: shell. A large value is stored as `MARK`, its digest and the number of its parts. The parts are in the namespace
`PARTS`, under the digests of the key and of the value, and a number.

Rules: parts are written before their value and deleted after it, so a crash leaves the old value or the new one. The
next write of a key deletes what a crash has left. A key has one writer.
"""

from __future__ import annotations

from hashlib import sha256

from ftray.exceptions import FtrayError
from ftray.experimental import internal_kv as store

PARTS = b"ftray-parts-1"
"""The number is the version of the format."""
MARK = b"\0" + PARTS
PART_BYTES = 4 << 20
DIGEST_BYTES = 32


def _prefix(namespace: bytes | None, key: bytes) -> bytes:
    return sha256(sha256(namespace or b"").digest() + key).digest()


def get(namespace: bytes | None, key: bytes) -> bytes | None:
    """Raises FtrayError if a part is missing."""
    value = store._internal_kv_get(key, namespace=namespace)
    if value is None or not value.startswith(MARK):
        return value
    digest = value[len(MARK) :][:DIGEST_BYTES]
    count = int(value[len(MARK) + DIGEST_BYTES :])
    prefix = _prefix(namespace, key) + digest
    whole = b"".join(store._internal_kv_get(b"%b%d" % (prefix, n), namespace=PARTS) or b"" for n in range(count))
    if sha256(whole).digest() != digest:
        raise FtrayError(f"the value of {key!r} was replaced while it was read: read it again")
    return whole


def put(namespace: bytes | None, key: bytes, value: bytes, overwrite: bool) -> bool:
    """Returns whether the key existed. Raises KeyValueStoreFullError, and then leaves the old value."""
    if not overwrite and store._internal_kv_exists(key, namespace=namespace):
        return True
    prefix = _prefix(namespace, key)
    parts = {}
    if len(value) > PART_BYTES or value.startswith(MARK):
        digest = sha256(value).digest()
        view = memoryview(value)
        starts = range(0, len(value), PART_BYTES)
        parts = {b"%b%b%d" % (prefix, digest, n): view[at : at + PART_BYTES] for n, at in enumerate(starts)}
        value = b"%b%b%d" % (MARK, digest, len(parts))
    before = store._internal_kv_list(prefix, namespace=PARTS)
    for name, part in parts.items():
        if name not in before:
            store._internal_kv_put(name, bytes(part), namespace=PARTS)
    existed = store._internal_kv_put(key, value, overwrite, namespace=namespace)
    for name in before:
        if name not in parts:
            store._internal_kv_del(name, namespace=PARTS)
    return existed


def delete(namespace: bytes | None, key: bytes) -> int:
    """Returns the number of deleted keys."""
    deleted = store._internal_kv_del(key, namespace=namespace)
    store._internal_kv_del(_prefix(namespace, key), del_by_prefix=True, namespace=PARTS)
    return deleted
