"""Ties a task's saved progress to the values of its reference arguments, which a reconstruction may change.

Role: shell, in the task's worker and not under the lock. Each save carries the digests of the values that its attempt
has got. An attempt that gets another value for one of these objects starts afresh.
"""

from __future__ import annotations

from collections.abc import Mapping

from ftray.base.wire.messages import IN_STORE, INLINE
from ftray.features.core import Core
from ftray.owner.lineage.comparison import are_different, digest_in
from ftray.owner.references.objects import location_of


class ProgressArguments:
    """The arguments of the running attempt of a task."""

    def __init__(self, core: Core, task_id: bytes, attempt: int) -> None:
        self._core = core
        self._token = (task_id, attempt)
        self._digests = _small_digests(core, task_id)

    def digests(self) -> dict[bytes, int]:
        """The digests of the arguments that have values here, also of those inside other arguments."""
        runtime = self._core.runtime
        with runtime.lock:
            for object_id, entry in runtime.table.covered_by(self._token).items():
                if (location := location_of(entry)) is not None and location.digest:
                    self._digests.setdefault(object_id, location.digest)
        return self._digests

    def match(self, saved: Mapping[bytes, int]) -> bool:
        """Whether progress that was saved with these digests fits this attempt. It then keeps depending on them."""
        runtime = self._core.runtime
        with runtime.lock:
            covered = runtime.table.covered_by(self._token)
            unresolved = [x for x in saved if x in covered and x not in self._digests]
        if unresolved:
            self._core.objects.wait_while_pending(unresolved)
        current = self.digests()
        if any(are_different(digest, current.get(object_id, 0)) for object_id, digest in saved.items()):
            return False
        self._digests = {**saved, **current}
        return True


def _small_digests(core: Core, task_id: bytes) -> dict[bytes, int]:
    """The digests of the values that came with the task. One that may contain a reference has none."""
    execution = core.execution
    push = None if execution is None else execution.state.running
    if execution is None or push is None or push.task_id != task_id or not core.runtime.config.compare_attempts:
        return {}
    digests = {}
    offset = push.args_bytes
    for dep in (each for each in push.deps if each.value.kind != IN_STORE):
        data = execution.state.payload[offset : offset + dep.value.size]
        offset += dep.value.size
        if dep.value.kind == INLINE and b"ftray" not in data:
            digests[dep.object_id] = digest_in(dep.value, data)
    return digests
