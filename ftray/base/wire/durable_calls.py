"""The notices that a caller sends to a durable actor beside its calls, and the form of a call's idempotency key.

Role: pure data. These notices are pushes of reserved methods that get no reply, so they keep their order with the calls
and cost other actors nothing. Their payloads are the keys of calls, concatenated.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

from ftray.base.ids import TASK_ID_BYTES, CallKey
from ftray.base.wire.messages import PushActorTask

RESUME = "__ftray_resume__"
"""The first push on a channel. `attempt` is the channel's number, which grows with each channel of the caller. The ids
are of the calls that an earlier channel may have carried, and that have no answer. From a durable caller, `key` is
its actor id, and the ids are the keys that it may send again."""
EPOCH_SHIFT = 32
"""A durable caller's channel numbers begin with the epoch of its log."""
RECEIVED = "__ftray_received__"
"""The ids are of calls whose replies have arrived."""
ROLLBACK_FAILED = "its state could not be rolled back"
"""The start of the reason with which a durable actor's worker exits if it cannot rebuild its instance. Its raylet
reports that as a failed load."""
KEY_MARK = " [needs a newer ftray] idempotency_key="
"""Joins a method's name and a call's idempotency key, in pushes and packed tasks. Durable logs contain both, so the
spelling cannot change."""
_KEY = re.compile(b".{1,%d}" % TASK_ID_BYTES, re.DOTALL)


def with_key(method: str, idempotency_key: str) -> str:
    return f"{method}{KEY_MARK}{idempotency_key}" if idempotency_key else method


def split_key(method: str) -> tuple[str, str]:
    """The inverse of `with_key`."""
    name, _, idempotency_key = method.partition(KEY_MARK)
    return name, idempotency_key


def notice(actor_id: bytes, method: str, task_ids: Iterable[bytes]) -> tuple[PushActorTask, bytes]:
    return PushActorTask(b"", actor_id, method, 0), b"".join(task_ids)


def resume(actor_id: bytes, task_ids: Iterable[bytes], number: int, caller: bytes = b"") -> tuple[PushActorTask, bytes]:
    return PushActorTask(b"", actor_id, RESUME, 0, number, key=caller), b"".join(task_ids)


def keys_in(payload: bytes | bytearray | memoryview) -> list[CallKey]:
    return _KEY.findall(bytes(payload))
