"""Runs Python's garbage collector when work waits for something that an unreachable cycle may hold.

Role: shell, under the runtime's lock unless noted. A process that waits allocates nothing, so Python never collects by
itself. An owner whose actor, placement group or tasks wait for resources asks its raylet to have all processes
collect (`raylet/cluster/garbage.py`). A store in which a creation is stuck asks likewise.

Rules
- An owner asks only when none of its waits has ended and none of its tasks has started or ended for a while, and then
  less and less often. A running task may wait for a queued one, and unrelated tasks may go on for ever. So these only
  delay the request, to `RUNNING_MS` and `STARVED_MS`.
- Only a process that may hold what is lacking collects: for resources, one with actor handles, groups or generators.
- A request that comes early is put off, so that collections take `SHARE_MAX` of a process's time at most. One for
  space is put off by no more than `SPACE_DELAY_MAX_MS`, since the store would soon refuse the object.
- A thread of the program collects (`runtime/errands.py`), because a finaliser may depend on its thread.
- After `gc.disable()`, or with the setting `collect_garbage` off, a process neither collects nor asks.
"""

from __future__ import annotations

import gc
from collections.abc import Hashable, Iterable, Set
from math import inf

from ftray.base import system
from ftray.base.backoff import Backoff
from ftray.base.wire.messages import CollectGarbage
from ftray.owner.shell.objects.access import ObjectAccess
from ftray.owner.shell.rpc.raylet_client import RayletClient
from ftray.owner.shell.runtime.errands import Errand
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.shell.submission.actor_submitter import ActorSubmitter
from ftray.owner.shell.submission.placement_groups import GroupWatcher
from ftray.owner.tasks.states import QUEUED

CHECK_MS = 250.0
PAUSE_MS = Backoff(500.0, 30_000.0)
RUNNING_MS = 5_000.0
STARVED_MS = 20_000.0
SHARE_MAX = 0.02
SPACE_DELAY_MAX_MS = 2_000.0


class Waits:
    """Decides when the things that wait for resources ask for a collection."""

    def __init__(self) -> None:
        self._since_ms: dict[Hashable, float] = {}
        self._running: Set[Hashable] = frozenset()
        self._advanced_ms = -inf
        self._asked_ms = -inf

    def update(self, waiting: Iterable[Hashable], running: Set[Hashable], now_ms: float) -> CollectGarbage | None:
        """Returns the request to send now, if any."""
        since_ms = {each: self._since_ms.get(each, now_ms) for each in waiting}
        if running != self._running or not self._since_ms.keys() <= since_ms.keys():
            self._advanced_ms = now_ms
        self._since_ms = since_ms
        self._running = running
        starts = {max(start_ms, self._advanced_ms) for start_ms in since_ms.values()}
        is_long = any(self._is_due(start_ms, RUNNING_MS, now_ms) for start_ms in starts)
        is_starved = bool(since_ms) and self._is_due(min(since_ms.values()), STARVED_MS, now_ms)
        is_idle = not running and any(self._is_due(start_ms, PAUSE_MS.first, now_ms) for start_ms in starts)
        if not (is_long or is_starved or is_idle):
            return None
        self._asked_ms = now_ms
        return CollectGarbage(only_if_idle=not is_starved and now_ms < min(starts) + RUNNING_MS)

    def _is_due(self, start_ms: float, patience_ms: float, now_ms: float) -> bool:
        """A wait asks when its patience ends, and again whenever it has lasted twice as long."""
        waited_ms = self._asked_ms - start_ms
        if waited_ms < patience_ms:
            return now_ms >= start_ms + patience_ms
        return now_ms >= self._asked_ms + min(waited_ms, PAUSE_MS.longest)


class GarbageCollector:
    def __init__(
        self,
        runtime: Runtime,
        raylet: RayletClient,
        objects: ObjectAccess,
        actors: ActorSubmitter,
        groups: GroupWatcher,
    ) -> None:
        self._runtime = runtime
        self._raylet = raylet
        self._objects = objects
        self._actors = actors
        self._groups = groups
        self._waits = Waits()
        self._check_ms = self._allowed_ms = -inf
        self._start_ms = inf
        """The time for which the next collection is scheduled."""
        self._samples: dict[int, bytes] = {}
        """One queued task of each class that lacks leases. The class has advanced when that task leaves its queue."""

    def _is_enabled(self) -> bool:
        return bool(self._runtime.config.collect_garbage) and gc.isenabled()

    def tick(self) -> None:
        now_ms = self._runtime.reactor.now_ms()
        if now_ms < self._check_ms or not self._is_enabled():
            return
        self._check_ms = now_ms + CHECK_MS
        dispatcher = self._runtime.state.dispatcher
        samples = {}
        for cls in dispatcher.by_id.values():
            if cls.queue and cls.want > len(cls.leases):
                task = dispatcher.tasks.by_id.get(self._samples.get(cls.class_id, b""))
                samples[cls.class_id] = (task if task is not None and task.state is QUEUED else cls.queue[0]).task_id
        self._samples = samples
        waiting = (*self._actors.unplaced, *self._groups.awaited(), *samples.values())
        running = {next(iter(lease.inflight)) for lease in dispatcher.leases.values() if lease.inflight}
        if (request := self._waits.update(waiting, running, now_ms)) is not None:
            self._raylet.send(request)

    def on_request(self, message: CollectGarbage) -> None:
        runtime = self._runtime
        if message.space:
            holds = bool(runtime.entries or self._objects.pins)
        else:
            holds = bool(self._actors.handles or self._groups.in_use or runtime.state.tasks.streams)
        now_ms = runtime.reactor.now_ms()
        delay_ms = min(max(0.0, self._allowed_ms - now_ms), SPACE_DELAY_MAX_MS if message.space else inf)
        if holds and now_ms + delay_ms + CHECK_MS < self._start_ms and not runtime.is_successor and self._is_enabled():
            self._start_ms = now_ms + delay_ms
            runtime.reactor.call_later(delay_ms, self._start)

    def _start(self) -> None:
        self._start_ms = inf
        if not system.owns_interpreter:  # Simulated processes share one heap and one real thread.
            self._objects.callbacks.submit(self._collect)
        elif self._runtime.reactor.errand is None:
            Errand(self._runtime, self._collect)

    def _collect(self) -> None:
        """Runs the collector. Call it without the lock."""
        runtime = self._runtime
        started_s = system.thread_time()
        if gc.isenabled():
            system.collect_garbage()
        took_ms = (system.thread_time() - started_s) * 1000.0
        with runtime.lock:
            self._allowed_ms = runtime.reactor.now_ms() + took_ms / SHARE_MAX
            if not runtime.closed:
                runtime.reactor.call_later(0, self._release)

    def _release(self) -> None:
        self._runtime.process_releases()
        self._runtime.flush()
