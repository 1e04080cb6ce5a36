"""Decides whether a call that a repeated method makes is the one that its earlier run has sent.

Role: shell, in the calling thread and not under the lock, because it unpickles arguments.

Arguments are equal if their bytes are, or else their values: equal values have different pickles in two processes. A
reference that the method has made itself has another id in each run. If it is a `put`, which includes every large
argument, its value counts. If it is the result of a call, it stands for any such result. The value of an earlier
method's `put` counts too: a cache may have supplied it that the next incarnation lacks, as for a repeated argument.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from functools import lru_cache
from typing import Any

from ftray.exceptions import FtrayError
from ftray.ids import PUT_INDEX
from ftray.ownership.durable_log import EarlyCall
from ftray.ownership.tasks import TaskRecord
from ftray.serialization.codec import deserialize_args
from ftray.worker.actor_host.durable.references import LogReferences
from ftray.worker.actor_host.durable.replay import digest_of
from ftray.worker.objects.access import ObjectAccess
from ftray.worker.runtime.state import Runtime

RESULT = b"result"
DIGESTS_KEPT = 4096


class CallMatcher:
    """`renamed` maps the ids of objects in earlier incarnations to those in this one."""

    def __init__(
        self, runtime: Runtime, objects: ObjectAccess, references: LogReferences, renamed: Mapping[bytes, bytes]
    ) -> None:
        self._runtime, self._objects, self._references, self._renamed = runtime, objects, references, renamed
        self._digest_of_put = lru_cache(DIGESTS_KEPT)(lambda object_id: digest_of(objects.load_ready(object_id, None)))

    def inputs_of(self, task: TaskRecord) -> tuple[tuple[bytes, bytes], ...]:
        """Each reference in a call's arguments, with a digest if the next run of the method may make another."""
        return tuple((x, self._digest(x) if self._may_differ(x) else b"") for x in task.holds[:-1])  # not the handle

    def repeated(
        self, task: TaskRecord, payload: bytes, candidates: Iterable[tuple[bytes, EarlyCall]]
    ) -> Iterator[bytes]:
        """The keys of the candidates that are equal to this call."""
        holds, positions = task.holds[:-1], tuple(position for position, _ in task.deps)
        digests: dict[bytes, bytes] = {}

        def is_same(object_id: bytes, earlier: bytes, digest: bytes) -> bool:
            if object_id == self._renamed.get(earlier, earlier):
                return True
            if digest and object_id not in digests:
                digests[object_id] = self._digest(object_id)
            return bool(digest) and digests[object_id] == digest

        for key, early in candidates:
            if (early.num_returns, early.positions, len(early.inputs)) != (task.num_returns, positions, len(holds)):
                continue
            if all(is_same(x, *each) for x, each in zip(holds, early.inputs)):
                present = {earlier: x for x, (earlier, _) in zip(holds, early.inputs)}
                if early.args == payload or self._have_equal_values(early.args, payload, present):
                    yield key

    def _may_differ(self, object_id: bytes) -> bool:
        entry = self._runtime.entries[object_id]
        is_plain_put = object_id.endswith(PUT_INDEX) and not entry.contains
        return entry.owner is None and (is_plain_put or object_id not in self._references)

    def _digest(self, object_id: bytes) -> bytes:
        if not object_id.endswith(PUT_INDEX):
            return RESULT
        entry = self._runtime.entries[object_id]
        try:
            return RESULT if entry.contains or entry.owner else self._digest_of_put(object_id)
        except FtrayError:
            return RESULT  # the call fails too

    def _have_equal_values(self, earlier: bytes, payload: bytes, present: Mapping[bytes, bytes]) -> bool:
        load = self._objects.ref_loader(None)

        def load_present(object_id: bytes, owner: bytes, endpoint: str) -> Any:
            return load(present.get(object_id, object_id), owner, endpoint)

        try:
            return digest_of(deserialize_args(earlier, load_present)) == digest_of(deserialize_args(payload, load))
        except FtrayError:
            return False
