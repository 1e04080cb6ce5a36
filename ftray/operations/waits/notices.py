"""Decides which warnings a driver prints. Several nodes may find the same problem, and find it again later.

Role: pure.
"""

from __future__ import annotations

from math import inf

from msgspec import json

from ftray.base.wire.queries import ProcessQuery

REMEMBERED_MAX = 10_000
SIMILAR_PAUSE_S = 60.0


class Spilled(ProcessQuery[dict[str, str]]):
    """Objects that a node has just written to disk. Their owner may answer with the text of a notice as `hint`."""

    what = "spilled"
    owner: bytes
    object_ids: list[bytes]
    node_id: bytes
    capacity_bytes: int

    @classmethod
    def decode_answer(cls, payload: bytes) -> dict[str, str]:
        return json.decode(payload, type=dict[str, str])


class Notice(ProcessQuery[dict[str, str]]):
    """A warning for a driver to print. The answer is empty."""

    what = "notice"
    text: str
    kind: str
    """Problems of one kind come from the same code, so one warning stands for all that arise together."""
    keys: list[str]
    """Notices that share a key are about the same problem."""


class Notices:
    def __init__(self) -> None:
        self._keys: dict[str, float] = {}
        self._kinds: dict[str, float] = {}

    def is_new(self, notice: Notice, now_s: float) -> bool:
        is_known = any(key in self._keys for key in notice.keys)
        for key in notice.keys:
            _remember(self._keys, key, now_s)
        if is_known or now_s < self._kinds.get(notice.kind, -inf) + SIMILAR_PAUSE_S:
            return False
        _remember(self._kinds, notice.kind, now_s)
        return True


def _remember(times_s: dict[str, float], key: str, now_s: float) -> None:
    times_s[key] = now_s
    if len(times_s) > REMEMBERED_MAX:
        del times_s[next(iter(times_s))]
