"""Runs Python's garbage collector when work waits for something that an unreachable cycle may hold.

Role: shell, under the runtime's lock unless noted. A process that waits allocates nothing, so Python never collects by
itself. An owner whose actor, placement group or tasks wait for resources asks its raylet to have all processes
collect (`raylet/cluster/garbage.py`). A store that is short of space asks likewise.

Rules
- Each wait asks after `PAUSE_MS.first`, and then less and less often.
- Only a process that may hold what is lacking collects: for resources, one with actor handles, groups or generators.
- Collections take at most `SHARE_MAX` of a process's time. A request that comes too early is put off.
- They run in a thread of their own, where finalisers may call ftray, and may block.
- After `gc.disable()` a process neither collects nor asks.
"""

from __future__ import annotations

import gc
from collections.abc import Hashable, Iterable
from math import inf

from ftray import system
from ftray.backoff import Backoff
from ftray.ownership.dispatch import TaskDispatcher
from ftray.wire.messages import CollectGarbage
from ftray.wire.threads import start_thread
from ftray.worker.objects.access import ObjectAccess
from ftray.worker.rpc.raylet_client import RayletClient
from ftray.worker.runtime.state import Runtime
from ftray.worker.submission.actor_submitter import ActorSubmitter
from ftray.worker.submission.placement_groups import GroupWatcher
from ftray.worker.submission.streams import StreamManager

CHECK_MS = 250.0
PAUSE_MS = Backoff(500.0, 30_000.0)
SHARE_MAX = 0.02


class Waits:
    """When each of the things that wait asks for a collection."""

    def __init__(self) -> None:
        self._due: dict[Hashable, tuple[float, float]] = {}
        """The time, and the pause before it."""

    def update(self, waiting: Iterable[Hashable], now_ms: float) -> bool:
        """Returns whether one asks now."""
        before, self._due, asks = self._due, {}, False
        for each in waiting:
            due_ms, pause_ms = before.get(each, (now_ms + PAUSE_MS.first, PAUSE_MS.first))
            if due_ms <= now_ms:
                asks, pause_ms = True, PAUSE_MS.after(pause_ms)
                due_ms = now_ms + pause_ms
            self._due[each] = due_ms, pause_ms
        return asks


class GarbageCollector:
    def __init__(
        self, runtime: Runtime, raylet: RayletClient, objects: ObjectAccess, dispatcher: TaskDispatcher,
        actors: ActorSubmitter, groups: GroupWatcher, streams: StreamManager,
    ) -> None:  # fmt: skip
        self._runtime, self._raylet, self._objects, self._dispatcher = runtime, raylet, objects, dispatcher
        self._actors, self._groups, self._streams = actors, groups, streams
        self._waits = Waits()
        self._check_ms = self._allowed_ms = -inf
        self._pending = False
        """A collection is scheduled or running."""
        raylet.router.register(CollectGarbage, self._on_request)

    def tick(self) -> None:
        now_ms = self._runtime.reactor.now_ms()
        if now_ms < self._check_ms or not gc.isenabled():
            return
        self._check_ms = now_ms + CHECK_MS
        classes = self._dispatcher.by_id.values()
        tasks = [(x.class_id, bool(x.leases)) for x in classes if x.queue and x.want > len(x.leases)]
        if self._waits.update((*self._actors.unplaced, *self._groups.awaited(), *tasks), now_ms):
            registered = self._raylet.registered.message
            if registered is not None and registered.collects_garbage:
                self._raylet.send(CollectGarbage())
            else:
                self._on_request(CollectGarbage())

    def _on_request(self, message: CollectGarbage) -> None:
        runtime = self._runtime
        if message.space:
            holds = bool(runtime.entries or self._objects.pins)
        else:
            holds = bool(self._actors.handles or self._groups.in_use or self._streams.records)
        if holds and not self._pending and runtime.successor is None and gc.isenabled():
            self._pending = True
            runtime.reactor.call_later(max(0.0, self._allowed_ms - runtime.reactor.now_ms()), self._start)

    def _start(self) -> None:
        try:
            start_thread("ftray-garbage", self._collect)
        except RuntimeError:  # The work that waits will ask again.
            self._pending = False

    def _collect(self) -> None:
        """Not under the lock."""
        runtime, started_s = self._runtime, system.thread_time()
        if gc.isenabled():
            system.collect_garbage()
        took_ms = (system.thread_time() - started_s) * 1000.0
        with runtime.lock:
            self._pending, self._allowed_ms = False, runtime.reactor.now_ms() + took_ms / SHARE_MAX
            if not runtime.closed:
                runtime.reactor.call_later(0, self._release)

    def _release(self) -> None:
        self._runtime.process_releases()
        self._runtime.flush()
