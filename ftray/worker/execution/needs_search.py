"""Finds what a retiring worker's unfinished tasks lack, for a node on which other work waits for its accelerators.

Role: shell, under the runtime's lock. A search follows the graph of waits through all processes that it reaches
(`submission/awaited_work.py`). The node asks again after each answer, and decides (`scheduling/needs.py`).

Rule: a need counts only if two searches in a row have found it, since all work is queued for a moment.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import msgspec

from ftray.base.wire.lease_messages import FindNeeds, NeedsFound
from ftray.owner.shell.rpc.peers import Peers
from ftray.owner.shell.rpc.raylet_client import RayletClient
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.shell.submission.awaited_work import AwaitedWork, Need, Step, WhatIsAwaited


class _Search(msgspec.Struct):
    needs: dict[bytes, Need] = {}
    visited: set[tuple[bytes, bytes]] = set()
    unanswered: int = 1


class NeedsSearch:
    """`unfinished()` returns the ids of the tasks and actors that keep this process from exiting."""

    def __init__(
        self,
        runtime: Runtime,
        raylet: RayletClient,
        peers: Peers,
        awaited: AwaitedWork,
        unfinished: Callable[[], list[bytes]],
    ) -> None:
        self._runtime = runtime
        self._raylet = raylet
        self._peers = peers
        self._awaited = awaited
        self._unfinished = unfinished
        self._former: dict[bytes, Need] = {}

    def on_request(self, message: FindNeeds) -> None:
        self._awaited.find(self._unfinished(), partial(self._on_step, _Search()))

    def _on_step(self, search: _Search, step: Step) -> None:
        search.needs.update(step.needs)
        for worker_id, (endpoint, object_ids) in step.further.items():
            new_ids = [x for x in object_ids if (worker_id, x) not in search.visited]
            search.visited.update((worker_id, x) for x in new_ids)
            if new_ids and worker_id == self._runtime.worker_id:
                search.unanswered += 1
                self._awaited.find(new_ids, partial(self._on_step, search))
            elif new_ids and (channel := self._peers.link_to(worker_id, endpoint)) is not None:
                search.unanswered += 1
                self._peers.ask(channel, WhatIsAwaited(new_ids), partial(self._on_reply, search))
        search.unanswered -= 1
        if not search.unanswered:
            self._report(search)
        self._runtime.flush()

    def _on_reply(self, search: _Search, payload: bytes | None) -> None:
        try:
            step = msgspec.msgpack.decode(payload or b"", type=Step)
        except msgspec.MsgspecError:
            step = Step()
        self._on_step(search, step)

    def _report(self, search: _Search) -> None:
        lasting = [need for key, need in search.needs.items() if key in self._former]
        self._former = search.needs
        queued = [x.resources for x in lasting if not x.constructor_node]
        starting = [(x.constructor_node, x.resources) for x in lasting if x.constructor_node]
        name = next((task.function.name for task in self._peers.tasks.values()), "")
        self._raylet.send(NeedsFound(name, queued, starting))
