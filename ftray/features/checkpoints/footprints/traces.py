"""Collects the footprint of a running task or actor call, and sends it to the task's owner, with its results or before
them.

Role: shell, in the task's worker; methods are not called under the lock unless noted. A task is *traced* if it is
checkpointed, or if a traced task has submitted it. A traced task numbers its children from `TRACED_FROM`, so a worker
can tell from a task's id. A task that has touched no file and no actor sends nothing.

Rule: a footprint is sent only after the task's writes to durable actors have ended. Otherwise a result could be stored
although its write is lost with this process.

Rejected: a request for each footprint (short tasks would wait for their owner, and each would need a sync of its own).
"""

from __future__ import annotations

import itertools
import os
from collections import deque
from collections.abc import Callable, Sequence, Set
from contextlib import AbstractContextManager, nullcontext
from types import FunctionType
from typing import Any
from weakref import WeakSet

from msgspec.structs import replace

from ftray.base import system
from ftray.base.ids import PREFIX_BYTES
from ftray.features.checkpoints.footprints import records
from ftray.features.checkpoints.footprints.cached_files import CachedFiles
from ftray.features.checkpoints.footprints.file_events import FileEvents
from ftray.features.checkpoints.footprints.paths import Roots
from ftray.features.checkpoints.footprints.records import EMPTY, USED_NETWORK, Actor, File, Footprint, Union
from ftray.features.checkpoints.footprints.task_files import TaskFiles
from ftray.features.checkpoints.reach import Reached
from ftray.features.checkpoints.requests import Address, Requests
from ftray.owner.shell.objects.access import ObjectAccess
from ftray.owner.shell.runtime.context import TaskContext, current_task
from ftray.owner.shell.runtime.current_directory import current_directory
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.shell.runtime.waiting import Waiter
from ftray.owner.tasks.records import TaskRecord
from ftray.owner.tasks.states import ENDED

TRACED_FROM = 1 << 30
WRITES_TIMEOUT_S = 10.0
"""How long a task waits for the writes that it has not awaited itself. The actor may be waiting for this very task."""
SHORT_WRITES_TIMEOUT_S = 0.1
"""The timeout while the last wait in this worker was in vain."""
UNCONFIRMED = "a call that may write to a durable actor had not ended when its task returned"
_NOT_YET = "a call that may write to a durable actor had not ended when the progress was saved"
_TURNED_OFF = "watch_checkpoint_files was 0"
UNFINISHED = "left subtasks unfinished, and these were not repeated"


def has_traced_parent(context: TaskContext) -> bool:
    return int.from_bytes(context.task_id[PREFIX_BYTES:], "little") >= TRACED_FROM


class Trace:
    """What one attempt of a task has done. `name` identifies its function. One that is not traced sends nothing, but it
    may fill a cache."""

    def __init__(
        self,
        context: TaskContext,
        name: str,
        site: bytes,
        is_traced: bool,
        arguments: Sequence[Any],
        reached: Callable[[], Reached | None],
    ) -> None:
        self.context = context
        self.name = name
        self.site = site
        self.is_traced = is_traced
        self.arguments = arguments
        self.reached = reached
        self.files: TaskFiles | None = None
        self.lookups: dict[int, int] = {}
        self.inherited: set[File] = set()
        """The cached files that have been sent."""
        self.unsent: Union | None = None
        """The actors, and the footprints of subtasks. It is used under the lock."""
        self.actor_ids: set[bytes] = set()
        self.calls: deque[tuple[TaskRecord, Callable[[], bool]]] = deque()
        """The subtasks and writes that may be unfinished, each with a test of whether it may write."""
        self.with_reply: dict[bytes, tuple[bytes, bytes]] | None = None
        """Where the last footprint is left, if all results travel in one reply that can carry it."""
        self.has_failed = False
        """Errors are not stored, so the footprint matters only to a parent."""
        self.last_link = b""
        """The key of the stored footprint of its saved progress."""

    def add(self, footprint: Footprint) -> None:
        """Adds to what will be sent. Call it under the lock."""
        self.unsent = self.unsent or Union()
        self.unsent.add(footprint)

    def follow(self, task: TaskRecord, may_write: Callable[[], bool]) -> None:
        """Keeps a submitted call until it has ended. Call it under the lock."""
        while self.calls and self.calls[0][0].state is ENDED:
            self.calls.popleft()
        self.calls.append((task, may_write))

    def is_private(self, actor: Actor) -> bool:
        """Whether the task has created the actor for its own use, so that nobody else can miss its calls."""
        return actor.actor_id.startswith(self.context.prefix) and not actor.name and not actor.detached


class Tracer:
    """`untimed` stops the clock of the running task's timeout."""

    def __init__(
        self,
        runtime: Runtime,
        objects: ObjectAccess,
        requests: Requests,
        untimed: Callable[[], AbstractContextManager[None]],
    ) -> None:
        self._untimed = untimed
        self._runtime = runtime
        self._objects = objects
        self._requests = requests
        self.events: FileEvents | None = None
        self._cached = CachedFiles()
        self._timeout_s = WRITES_TIMEOUT_S
        self._unchecked = "" if runtime.config.watch_checkpoint_files else _TURNED_OFF
        self._running: dict[Trace, None] = {}
        self._is_actor = False
        self.traces: dict[TaskContext, Trace] = {}
        """The running ones that are traced."""
        self.arrived: WeakSet[FunctionType] = WeakSet()
        """The functions that have been unpickled by value since the last call began."""
        self.actors: dict[bytes, Actor] = {}
        """The actors that traced tasks have called from this process."""

    def prepare(self, watches: bool) -> None:
        """Call it before this process loads user code. The kernel `watches` from now on, or else from the first import
        of a user's module. The simulator's processes share their interpreter, and are not watched."""
        runtime = self._runtime
        if self.events is None and system.owns_interpreter and runtime.config.watch_checkpoint_files:
            server = 0 if runtime.is_driver else system.getppid()
            self.events = FileEvents(self.roots(), server, self._cached.on_import)
        if watches and self.events is not None and not self.events.is_started:
            self.events.start()
            self._cached.holders.add_loaded_modules()

    def follow_variables(self, assigned: Set[str]) -> None:
        """`assigned` is a live view of the environment variables that the user's code has set."""
        self._cached.holders.assigned = assigned

    def roots(self) -> Roots:
        runtime = self._runtime
        if self.events is not None:
            return self.events.roots
        return Roots(runtime.directory.home or current_directory(), runtime.reactor.session_dir)

    def close(self) -> None:
        if self.events is not None:
            self.events.close()

    def unwatched(self) -> AbstractContextManager[None]:
        """For ftray's own work."""
        return nullcontext() if self.events is None else self.events.unwatched()

    def keep_files(self, function: str = "") -> None:
        """Makes the calls of a function, or all calls, depend on the files that were used since the last call."""
        if self.events is not None and not self._runtime.is_driver:
            self._cached.keep(self.events.take_between(), function=function)

    def on_constructed(self, instance: object) -> None:
        """This process hosts an actor, whose first call is about to begin."""
        with self._cached.lock:
            if not self._is_actor:
                self._is_actor = True
                self.keep_files()
                self._cached.holders.add_actor(instance)

    def current(self) -> Trace | None:
        """The trace to which the calling thread contributes. A thread without a task belongs to the running one."""
        if (context := current_task.get()) is not None:
            return self.traces.get(context)
        traces = () if self._is_actor else list(self.traces.values())
        return traces[-1] if traces else None

    # --- while a task runs --------------------------------------------------------------------------------------------

    def begin(self, trace: Trace) -> None:
        context = trace.context
        self._running[trace] = None
        if trace.is_traced:
            context.counter = itertools.count(TRACED_FROM + context.counter()).__next__
            self.traces[context] = trace
        if (events := self.events) is not None:
            trace.files = events.open()
            trace.lookups = self._cached.lookups()
            if self._runtime.is_driver:
                self._cached.holders.add_loaded_modules()
            if self.arrived and events.is_started:
                functions = list(self.arrived)
                self.arrived.difference_update(functions)
                self._cached.holders.add_functions(functions)
                events.scripts.update(os.fsencode(os.path.basename(each.__code__.co_filename)) for each in functions)

    def on_subtask(self, task_id: bytes, site: bytes, footprint: Footprint) -> None:
        """Adds a footprint to that of the task's parent, if that is traced and still runs. Call it under the lock."""
        for trace in list(self.traces.values()):
            if task_id.startswith(trace.context.prefix):
                trace.add(records.for_parent(footprint, site))

    # --- sending ------------------------------------------------------------------------------------------------------

    def stop_watching(self, trace: Trace) -> None:
        """The task's own code has ended."""
        if self.events is not None and trace.files is not None:
            self.events.finish(trace.files)
            trace.files.add_targets(has_traced_parent(trace.context))

    def end(self, trace: Trace) -> None:
        """A task has returned or raised."""
        try:
            self.stop_watching(trace)
            self._settle(trace)
            if trace.is_traced and (not trace.has_failed or has_traced_parent(trace.context)):
                self._send(trace, has_ended=True)
            if trace.files:
                self._cached.note_reads(trace.files)
        finally:
            self.forget(trace)

    def forget(self, trace: Trace) -> None:
        self._running.pop(trace, None)
        self.traces.pop(trace.context, None)
        if self.events is not None and trace.files is not None:
            self.events.forget(trace.files)

    def flush(self, trace: Trace) -> Footprint:
        """Sends and returns what a task has done since the last call, before it yields or saves its progress."""
        if self.events is not None and trace.files is not None:
            self.events.dispatch()
            trace.files.add_targets(of_all_links=True)
        self._settle(trace)
        return self._send(trace, has_ended=False) if trace.is_traced else EMPTY

    def _settle(self, trace: Trace) -> None:
        if readers := [each for each in list(self._running) if each.files and each.files.has_news]:
            with self._untimed():
                self._cached.settle(readers)

    def _send(self, trace: Trace, has_ended: bool) -> Footprint:
        events = self.events
        self._cached.add_named_reads(trace)
        is_notable = self._unchecked or (events is not None and (events.refusal or events.sockets))
        if not (trace.files or trace.unsent or trace.calls or self._cached or is_notable):
            return EMPTY
        with self._untimed():
            footprint = self._take(trace, has_ended)
            if footprint != EMPTY:
                concerns_only_progress = not has_ended and footprint.doubt == _NOT_YET
                self._deliver(trace, replace(footprint, doubt="") if concerns_only_progress else footprint)
        return footprint

    def _deliver(self, trace: Trace, footprint: Footprint) -> None:
        task_id = trace.context.task_id
        content = records.encode(footprint)
        link = getattr(trace.context, "link", None)
        if trace.with_reply is not None and link is not None:
            trace.with_reply[task_id] = trace.site, content
        else:
            owner = self._runtime if link is None else link.peer
            self._requests.ask(Address(owner.worker_id, owner.endpoint), "footprint", task_id, trace.site, content)

    def _take(self, trace: Trace, has_ended: bool) -> Footprint:
        outcome = self._await_writes(trace, has_ended) if trace.calls else EMPTY
        with self._runtime.lock:
            unsent, trace.unsent = trace.unsent, None
        related = EMPTY if unsent is None else unsent.footprint()
        parts = [outcome, related, Footprint(unchecked=self._unchecked)]
        if (events := self.events) is not None and trace.files is not None:
            for cached in self._cached.footprints(trace):
                if not trace.inherited.issuperset(cached.files) or cached.doubt or not cached.files:
                    trace.inherited.update(() if has_ended else cached.files)
                    parts.insert(0, cached)
            trace.files.add_related(related)
            parts.append(trace.files.take(has_ended))
            parts.append(Footprint(caveats=(USED_NETWORK,) * events.has_connections(), unchecked=events.refusal))
        footprint = records.joined([part for part in parts if part != EMPTY])
        if footprint.actors:
            return replace(footprint, actors=tuple(actor for actor in footprint.actors if not trace.is_private(actor)))
        return footprint

    def _await_writes(self, trace: Trace, has_ended: bool) -> Footprint:
        """Waits for the calls that may write. They may have no result to wait for, so their states are polled."""
        if not self._runtime.endpoint:  # No actor outlives a program in local mode.
            return EMPTY
        unfinished = [(task, may_write) for task, may_write in list(trace.calls) if task.state is not ENDED]
        writes = [task for task, may_write in unfinished if may_write()]
        deadline_s = system.monotonic() + self._timeout_s
        pause_s = 0.0005
        for task in writes:
            while task.state is not ENDED:
                if system.monotonic() > deadline_s or trace.context.cancelled:
                    self._timeout_s = SHORT_WRITES_TIMEOUT_S
                    return Footprint(doubt=UNCONFIRMED if has_ended else _NOT_YET)
                self._objects.block(Waiter(1), pause_s)
                pause_s = min(2 * pause_s, 0.05)
        if writes:
            self._timeout_s = WRITES_TIMEOUT_S
        return Footprint(caveats=(UNFINISHED,)) if has_ended and len(writes) < len(unfinished) else EMPTY
