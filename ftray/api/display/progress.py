"""Tracks the progress of `get` and `wait` calls that ask for it.

Role: shell. The call itself runs unchanged. A thread samples the states of its references, without the runtime's lock,
and spends at most `SAMPLING_SHARE` of the time on that. A `wait` for the rest that the previous one returned continues
its count, so a loop has one bar. The references may wait for many other tasks, of any owner. So a driver also shows
its job's stages, which a second thread reads from the cluster.

Rule: a failure to show progress never fails the call.

Rejected: waiting in slices (a timeout's error, a worker's CPU and the first failure would all behave differently); a
callback per object (it would slow the calls that end before anything is shown).
"""

from __future__ import annotations

import contextlib
import contextvars
import logging
import math
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any

from ftray.api.display.progress_views import Figures, View, make_view
from ftray.base import system
from ftray.base.wire.stages import describe_stage
from ftray.base.wire.task_reports import ACTOR_CREATION_TASK
from ftray.base.wire.text import visible
from ftray.base.wire.threads import start_thread
from ftray.driver.output import OutputPrinter
from ftray.exceptions import FtrayError
from ftray.features.core import Core
from ftray.owner.references.objects import FAILED, PENDING
from ftray.owner.shell.objects.refs import ObjectRef

log = logging.getLogger("ftray.progress")

DELAY_S = 1.0
PERIOD_S = 0.2
SAMPLING_SHARE = 0.05
STAGES_PERIOD_S = 2.0
STAGES_PERIOD_MAX_S = 10.0
STAGES_TIMEOUT_S = 3.0
STAGES_SHOWN = 4


class Progress:
    """One `get`, or the calls of one `wait` loop."""

    def __init__(self, call: str, printer: OutputPrinter) -> None:
        self._call = call
        self._printer = printer
        self._context = contextvars.copy_context()
        self._started_s = system.monotonic()
        self._due_s = self._started_s + PERIOD_S
        self._first: tuple[float, int] | None = None
        """The time and count of the first sample: what was ready before does not count for the rate."""
        self._returned = self._returned_failed = 0
        self._refs: Sequence[Any] = ()
        self._entries: Mapping[bytes, Any] = {}
        self._view: View | None = None
        self._sampled = self._broken = False
        self.stages: tuple[str, ...] = ()
        self.awaited = 0
        """How many references were not ready at the last sample, once the call is shown."""

    def enter(self, refs: Sequence[Any], entries: Mapping[bytes, Any]) -> None:
        self._refs = refs
        self._entries = entries
        if self._view is not None:
            self._guarded(self._view.unhide)
        self.tick()
        self._sampled = False

    def tick(self) -> None:
        if system.monotonic() >= self._due_s:
            self._guarded(self._sample)

    def pause(self, ready: Sequence[Any]) -> None:
        """A `wait` returns these references, and leaves others."""
        if self._view is not None:
            if self._sampled:
                self._guarded(self._sample)
            self._guarded(self._view.hide)
        self._returned += len(ready)
        self._returned_failed += self._count(ready)[1]
        self._refs = ()
        self._entries = {}

    def end(self) -> None:
        if self._view is not None:
            self._guarded(lambda: self._sample(ended=True))
        self._refs = ()
        self._entries = {}

    def _count(self, refs: Sequence[Any]) -> tuple[int, int]:
        """How many are ready, and how many of those have failed. A generator counts once it is returned."""
        entries = self._entries
        found = (entries.get(ref.binary()) for ref in refs if isinstance(ref, ObjectRef))
        states = [entry.state for entry in found if entry is not None]
        return len(states) - states.count(PENDING), states.count(FAILED)

    def _sample(self, ended: bool = False) -> None:
        now_s = system.monotonic()
        done, failed = self._count(self._refs)
        self._due_s = now_s + max(PERIOD_S / 2, (system.monotonic() - now_s) / SAMPLING_SHARE)
        self._sampled = True
        done = done + self._returned
        failed = failed + self._returned_failed
        total = self._returned + len(self._refs)
        first_s, first_done = self._first = self._first or (now_s, done)
        if now_s - self._started_s >= DELAY_S:
            rate = (done - first_done) / (now_s - first_s) if done > first_done and now_s > first_s else 0.0
            self._view = self._view or make_view(self._printer, self._context)
            self.awaited = total - done
            stages = () if ended else self.stages
            self._view.show(Figures(self._call, done, failed, total, now_s - self._started_s, rate, ended, stages))

    def _guarded(self, step: Callable[[], None]) -> None:
        if not self._broken:
            try:
                step()
            except Exception as error:
                self._broken = True
                log.warning("the progress of ftray.%s cannot be shown: %r", self._call, error)


class Ticker:
    """The calls in progress in one session. Its thread ends when there are none."""

    def __init__(self, core: Core) -> None:
        self.worker_id = core.runtime.worker_id
        self._core = weakref.ref(core)
        self._stages_due_s = 0.0 if core.runtime.is_driver else math.inf
        sink = core.raylet.log_sink
        self._printer = sink if isinstance(sink, OutputPrinter) else OutputPrinter()
        self._lock = system.RLock()
        self._active: list[Progress] = []
        self._running = False
        self._paused: tuple[object, Progress] | None = None

    @contextlib.contextmanager
    def tracking(self, call: str, refs: Sequence[Any], entries: Mapping[bytes, Any]) -> Iterator[list[Any]]:
        """A `wait` adds its two lists to the one that this yields."""
        returned: list[Any] = []
        with self._lock:
            if call == "wait" and self._paused is not None and self._paused[0] == _identity(refs):
                _, progress = self._paused
                self._paused = None
            else:
                progress = Progress(call, self._printer)
        try:
            with self._lock:
                self._active.append(progress)
                progress.enter(refs, entries)
                if not self._running:
                    with contextlib.suppress(RuntimeError):  # No thread is left.
                        start_thread("ftray-progress", self._run)
                        self._running = True
            yield returned
        finally:
            with self._lock:
                self._active = [each for each in self._active if each is not progress]
                if returned and returned[1]:
                    progress.pause(returned[0])
                    self._paused = _identity(returned[1]), progress
                else:
                    progress.end()

    def _run(self) -> None:
        while True:
            system.sleep(PERIOD_S)
            with self._lock:
                if not self._active:
                    self._running = False
                    return
                for progress in self._active:
                    progress.tick()
                awaited = {progress: progress.awaited for progress in self._active if progress.awaited}
            if awaited and system.monotonic() >= self._stages_due_s:
                self._stages_due_s = math.inf
                with contextlib.suppress(RuntimeError):  # No thread is left.
                    start_thread("ftray-stages", partial(self._read_stages, awaited))

    def _read_stages(self, awaited: Mapping[Progress, int]) -> None:
        """`awaited` was counted first, so a call whose references are all the unfinished tasks gets no stages."""
        from ftray.api.cluster.admin_access import session_connection
        from ftray.operations.admin.state import ClusterState

        began_s = system.monotonic()
        stages = []
        if (core := self._core()) is not None:
            with contextlib.suppress(FtrayError, OSError), session_connection(core, STAGES_TIMEOUT_S) as connection:
                summary = ClusterState(connection, STAGES_TIMEOUT_S).summarize("tasks", core.runtime.job_id.hex())
                stages = [
                    x for x in summary["summary"].values() if x["unfinished"] and x["type"] != ACTOR_CREATION_TASK
                ]
        stages.sort(key=lambda stage: (not stage["rate_per_s"], -stage["unfinished"]))
        texts = tuple(visible(describe_stage(stage)) for stage in stages[:STAGES_SHOWN])
        for progress, count in awaited.items():
            progress.stages = texts if sum(stage["unfinished"] for stage in stages) > count else ()
        period_s = max(STAGES_PERIOD_S, (system.monotonic() - began_s) / SAMPLING_SHARE)
        self._stages_due_s = began_s + min(period_s, STAGES_PERIOD_MAX_S)  # One slow read must not freeze the figures.


def _identity(refs: Sequence[Any]) -> object:
    """Recognises a list again, also after it has grown, without keeping its references alive."""
    first = refs[0] if refs else None
    return id(refs), first.binary() if isinstance(first, ObjectRef) else id(first)


class _Process:
    def __init__(self) -> None:
        self.ticker: Ticker | None = None


_process = system.process_local(_Process)


def tracking(core: Core, call: str, refs: Any, wanted: object) -> contextlib.AbstractContextManager[list[Any]]:
    """Shows the progress of `refs` during the block. Raises TypeError if `wanted` is not a valid `progress`."""
    if wanted is not None and wanted is not True:
        raise TypeError(f"progress must be True, False or None, not {wanted!r}")
    ticker = _process.ticker
    if ticker is None or ticker.worker_id != core.runtime.worker_id:
        ticker = _process.ticker = Ticker(core)
    return ticker.tracking(call, refs if isinstance(refs, list | tuple) else [refs], core.runtime.entries)
