"""Writes the record of a run, and injects the faults that programs ask for.

Role: shell. All simulated processes share one interpreter, so they write to one record and send no message for it. Of
the runtime it reads only the counters of the object stores.
"""

from __future__ import annotations

import signal
from collections.abc import Iterator
from contextlib import contextmanager

from ftray.base import system
from ftray.sim.kernel.processes import Process
from ftray.sim.kernel.scheduler import running
from property_tests.searches.cluster.runner import World
from property_tests.searches.scheduling.record import NEVER, Attempt, Level, Record, Request, Span

SAMPLE_MS = 10.0
"""Memory is sampled this often, and when a task that uses some starts."""
QUIET_SAMPLES = 20
"""The time between samples grows to the length of a silence, in which no task starts or ends, divided by this
number."""


class Recorder:
    """A run hangs if no task starts or ends for `extra_timeout_ms` longer than the simulator usually allows."""

    def __init__(self, world: World, record: Record, extra_timeout_ms: float) -> None:
        self.record = record
        self._world = world
        self._extra_timeout_ms = extra_timeout_ms
        self._hosts = {host.name: host for host in world.cluster.hosts}
        self._began_ms = world.sim.now_ms
        self._event_ms = 0.0
        self._running: dict[Process, tuple[Request, Attempt]] = {}
        self._last_worker: dict[Request, Process] = {}
        self._levels: dict[str, tuple[int, int, int]] = {}
        self._spilled_bytes: dict[str, int] = {}
        self._timer = world.sim.later(0.0, self._tick)

    @property
    def now_ms(self) -> float:
        return self._world.sim.now_ms - self._began_ms

    def finish(self) -> None:
        self._sample()
        self._timer.cancel()

    def node_name(self, node_id: str) -> str:
        return next(name for name, host in self._hosts.items() if host.history[-1].info.node_id.hex() == node_id)

    # --- attempts -----------------------------------------------------------------------------------------------------

    def start(self, request: Request, node: str = "") -> Attempt:
        """Records that a request has got its CPUs, by default on the caller's node."""
        attempt = Attempt(node or running.thread.process.machine.name, self.now_ms)
        request.attempts.append(attempt)
        self._world.sim.count(b"%d" % request.number)
        return attempt

    @contextmanager
    def executing(self, request: Request) -> Iterator[None]:
        """The calling worker runs a task or call, and has its heap meanwhile."""
        if request.attempts and not self._last_worker[request].alive:  # It may have died with the reply unsent.
            request.attempts[-1].lost_ms = min(request.attempts[-1].lost_ms, self.now_ms)
        process = running.thread.process
        attempt = self.start(request)
        work = request.work
        self._last_worker[request] = process
        self._running[process] = request, attempt
        process.heap_bytes += work.heap_bytes
        self._on_event()
        if work.heap_bytes or work.stored_bytes:
            self._sample()
        yield
        process.heap_bytes -= work.heap_bytes
        attempt.end_ms = self.now_ms
        del self._running[process]
        self._on_event()

    @contextmanager
    def blocked(self) -> Iterator[None]:
        """The caller waits for objects."""
        span = Span(self.now_ms)
        if (current := self._running.get(running.thread.process)) is not None:
            current[1].blocked.append(span)
            self._sample()
        yield
        span.end_ms = self.now_ms

    # --- faults -------------------------------------------------------------------------------------------------------

    def freeze_caller(self, name: str, duration_ms: float) -> None:
        """Stops all threads of the calling process, as Ctrl-Z does, or native code that holds the GIL."""
        process = running.thread.process
        self.record.stuck[name] = Span(self.now_ms, self.now_ms + duration_ms)
        process.freeze()
        self._world.sim.later(duration_ms, process.thaw)
        system.sleep(0.0)

    def kill_node(self, name: str) -> None:
        host = self._hosts[name]
        self._world.cluster.abandon(host)
        for process in host.machine.alive():
            process.send_signal(signal.SIGKILL)
        self.record.lost_nodes[name] = self.now_ms
        for _, attempt in self.record.attempts():
            if attempt.node == name:
                attempt.lost_ms = min(attempt.lost_ms, self.now_ms)
        self._sample()

    # --- samples ------------------------------------------------------------------------------------------------------

    def _on_event(self) -> None:
        was_quiet = self.now_ms - self._event_ms > SAMPLE_MS * QUIET_SAMPLES
        self._event_ms = self.now_ms
        if was_quiet:
            self._timer.cancel()
            self._timer = self._world.sim.later(0.0, self._tick)

    def _tick(self) -> None:
        self._sample()
        quiet_ms = self.now_ms - self._event_ms
        if quiet_ms <= self._extra_timeout_ms:
            self._world.postpone_hang()
        self._timer = self._world.sim.later(max(SAMPLE_MS, quiet_ms / QUIET_SAMPLES), self._tick)

    def _sample(self) -> None:
        for process in [each for each in self._running if not each.alive]:
            _, attempt = self._running.pop(process)
            attempt.end_ms = attempt.lost_ms = min(attempt.lost_ms, self.now_ms)
        for name in self._hosts:
            if (level := self._measure(name)) != self._levels.get(name):
                self._levels[name] = level
                self.record.levels.append(Level(self.now_ms, name, *level))
        self.record.spilled_bytes = sum(self._spilled_bytes.values())
        self.record.end_ms = self.now_ms

    def _measure(self, name: str) -> tuple[int, int, int]:
        host = self._hosts[name]
        if (node := host.running) is None:
            return 0, 0, 0
        store = node.raylet.store.table.stats()
        self._spilled_bytes[name] = store.spilled_bytes_total
        store_bytes = store.used_bytes + store.spilled_bytes
        blocked_workers = 0
        for request, attempt in self._running.values():
            if attempt.node == name:
                store_bytes += request.work.stored_bytes
                blocked_workers += bool(attempt.blocked) and attempt.blocked[-1].end_ms == NEVER
        heap_bytes = sum(host.machine.process_bytes + worker.heap_bytes for worker in host.workers())
        return store_bytes, heap_bytes, blocked_workers
