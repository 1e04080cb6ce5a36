"""A key-value store for small values that all jobs of a cluster share, with Ray's function names.

Role: shell around `gcs/state/user_keys.py`. The heads keep the entries until they are deleted, through failovers and
restarts. Every operation is linearizable. Strings are encoded as UTF-8.

All functions raise NotInitializedError without a session, TypeError for anything but strings and bytes, and ValueError
beyond the limits.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from ftray.api.entry import running_core
from ftray.exceptions import FtrayError, KeyValueStoreFullError, UsageTypeError
from ftray.features.current_core import core_or_none
from ftray.gcs.state.commands import KvDelete, KvPut
from ftray.gcs.state.namespaces import USER_KEYS
from ftray.gcs.state.tables import Code
from ftray.gcs.state.user_keys import KEY_BYTES_MAX, VALUE_BYTES_MAX, key_of
from ftray.owner.shell.gcs_queries import ask_gcs
from ftray.owner.shell.rpc.gcs_access import GcsAccess

Text = str | bytes


def _internal_kv_initialized() -> bool:
    """Whether a session is running."""
    return core_or_none() is not None


def _internal_kv_get(key: Text, *, namespace: Text | None = None) -> bytes | None:
    """The value of a key, or None.

    Each `namespace` has its own keys.
    """
    stored = _key(namespace, key)
    value: bytes | None = _ask(lambda gcs, give: gcs.read_kv(USER_KEYS, stored, give))
    return value


def _internal_kv_exists(key: Text, *, namespace: Text | None = None) -> bool:
    """Whether the key has a value in `namespace`."""
    return _internal_kv_get(key, namespace=namespace) is not None


def _internal_kv_put(key: Text, value: Text, overwrite: bool = True, *, namespace: Text | None = None) -> bool:
    """Sets a key, and returns whether it existed. With `overwrite=False` an existing value stays, so of several callers
    exactly one gets False. Raises KeyValueStoreFullError.

    Each `namespace` has its own keys.
    """
    command = KvPut(USER_KEYS, _key(namespace, key), _bytes("value", value, VALUE_BYTES_MAX), bool(overwrite))
    result = _ask(lambda gcs, give: gcs.command(command, give))
    if not result.ok and result.code is not Code.EXISTS:
        raise (KeyValueStoreFullError if result.code is Code.TOO_LARGE else FtrayError)(result.message)
    return not result.ok or not result.value


def _internal_kv_del(key: Text, *, del_by_prefix: bool = False, namespace: Text | None = None) -> int:
    """Deletes a key, or with `del_by_prefix` all keys of the namespace that start with it. Returns their number."""
    command = KvDelete(USER_KEYS, _key(namespace, key), bool(del_by_prefix))
    result = _ask(lambda gcs, give: gcs.command(command, give))
    if not result.ok:
        raise FtrayError(f"the GCS did not delete the key: {result.message}")
    return int(result.value)


def _internal_kv_list(prefix: Text, *, namespace: Text | None = None) -> list[bytes]:
    """The keys of the namespace that start with `prefix`, sorted."""
    stored = _key(namespace, prefix)
    start = len(_key(namespace, b""))
    return sorted(key[start:] for key in _ask(lambda gcs, give: gcs.kv_keys(USER_KEYS, stored, give)))


def _key(namespace: Text | None, key: Text) -> bytes:
    space = b"" if namespace is None else _bytes("namespace", namespace, KEY_BYTES_MAX)
    return key_of(space, _bytes("key", key, KEY_BYTES_MAX))


def _bytes(what: str, given: object, bytes_max: int) -> bytes:
    if not isinstance(given, str | bytes):
        raise UsageTypeError(f"a {what} in the key-value store must be a string or bytes, not {type(given).__name__}")
    data = given.encode() if isinstance(given, str) else bytes(given)
    if len(data) > bytes_max:
        raise ValueError(
            f"a {what} in the key-value store may have at most {bytes_max:,} bytes, not {len(data):,}: keep large "
            "data in the object store or in files"
        )
    return data


def _ask(send: Callable[[GcsAccess, Callable[[Any], None]], None]) -> Any:
    core = running_core()
    core.runtime.check_entry()
    return ask_gcs(core, "the key-value store", send, core.gcs)
