"""Keeps the objects in the arguments of calls that leave before their method is committed.

Role: shell, under the runtime's lock. The callee may run such a call after this process has died, and stores the
outcome under the call's key. If an argument were lost by then, the next incarnation would get that error as its result.

The log does not name these objects. So the next incarnation answers no owner's list of kept objects until the callees
have answered all calls that it has inherited.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from ftray.base.wire.messages import PeerHello
from ftray.features.durable.actor.commits import Committer
from ftray.features.durable.caller.keeping import KeptReferences
from ftray.features.durable.log.records import DurableLog
from ftray.owner.shell.objects.refs import ObjectRef


class EarlyArguments:
    def __init__(self, log: DurableLog, kept: KeptReferences, commits: Committer) -> None:
        self._kept = kept
        self._commits = commits
        self._refs: dict[bytes, list[ObjectRef[Any]]] = {}
        self._inherited = {*log.early.items, *(call.key for call in log.outgoing.items.values() if call.key)}
        self._reviews: list[Callable[[], None]] = []

    def keep(self, refs_by_call: dict[bytes, list[ObjectRef[Any]]], send: Callable[[], None]) -> None:
        """Calls `send` when the next commit has finished, and the objects would survive this process."""
        self._refs.update(refs_by_call)
        self._kept.add([ref for refs in refs_by_call.values() for ref in refs])
        self._commits.on_committed(lambda: self._kept.when_confirmed(send))

    def on_ended(self, task_id: bytes) -> None:
        if refs := self._refs.pop(task_id, None):
            self._kept.remove(refs)

    def on_review(self, owner: PeerHello, object_ids: list[bytes]) -> None:
        answer = partial(self._kept.remove_unused, owner, object_ids)
        if self._inherited:
            self._reviews.append(answer)
        else:
            self._commits.commit_then(answer)

    def on_acknowledged(self, key: bytes) -> None:
        self._inherited.discard(key)
        while self._reviews and not self._inherited:
            self._commits.commit_then(self._reviews.pop())
