"""The users' key-value store (`ftray.experimental.internal_kv`): its format in the key-value table, and its limits.

Role: pure. All entries share one namespace of the table, so no choice of a user's namespace or key reaches ftray's own.
A key there is the length of the user's namespace (2 bytes, big-endian), that namespace, and the user's key.

Rule: the leader checks the total before it writes a command, not in `apply`, whose result must be the same in all
releases. Puts that are in flight together can therefore exceed the limit by their own sizes.
"""

from __future__ import annotations

from ftray.gcs.state.namespaces import USER_KEYS
from ftray.gcs.state.tables import KvRecord

KEY_BYTES_MAX = 16 << 10
"""For a key, and for a namespace."""
VALUE_BYTES_MAX = 32 << 20
TOTAL_BYTES_MAX = 256 << 20
ENTRY_BYTES = 256
"""What an entry counts beside its key and value. It bounds their number."""


def key_of(namespace: bytes, key: bytes) -> bytes:
    return len(namespace).to_bytes(2, "big") + namespace + key


def bytes_of(record: object) -> int:
    """What a record of any table counts towards the total."""
    if isinstance(record, KvRecord) and record.namespace == USER_KEYS:
        return ENTRY_BYTES + len(record.key) + len(record.value)
    return 0


def refusal(total_bytes: int, old: KvRecord | None, new: KvRecord) -> str | None:
    """Why `new` may not replace `old`, or None."""
    growth = bytes_of(new) - bytes_of(old)
    if growth <= 0 or total_bytes + growth <= TOTAL_BYTES_MAX:
        return None
    return (
        f"the key-value store is full: it has {total_bytes:,} of at most {TOTAL_BYTES_MAX:,} bytes, and this "
        f"entry needs {growth:,} more. Delete keys, or keep large values in the object store or in files"
    )
