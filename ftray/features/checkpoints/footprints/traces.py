"""Collects the footprint of a running task, and sends it to the task's owner, with its results or before them.

Role: shell, in the task's worker; methods are not called under the lock unless noted. A task is *traced* if it is
checkpointed, or if a traced task has submitted it. A traced task numbers its children from `TRACED_FROM`, so a worker
can tell from a task's id. A task that has touched no file and no actor sends nothing.

Rule: a footprint is sent only after the task's writes to durable actors have ended. Otherwise a result could be stored
although its write is lost with this process.

Rejected: a request for each footprint (short tasks would wait for their owner, and each would need a sync of its own).
"""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager
from functools import partial
from typing import Any, Protocol

from msgspec.structs import replace

from ftray.base import system
from ftray.base.ids import PREFIX_BYTES
from ftray.features.checkpoints.footprints import records
from ftray.features.checkpoints.footprints.cached_files import Cache, CachedFiles
from ftray.features.checkpoints.footprints.file_events import FileEvents, Origin, watch_attached_databases
from ftray.features.checkpoints.footprints.paths import Roots, paths_in
from ftray.features.checkpoints.footprints.records import EMPTY, Actor, File, Footprint, Kind, Union
from ftray.features.checkpoints.footprints.task_files import Access, TaskFiles
from ftray.features.checkpoints.requests import Address, Requests
from ftray.owner.shell.objects.access import ObjectAccess
from ftray.owner.shell.runtime.context import TaskContext, current_task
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
UNFINISHED = "left subtasks unfinished, and these were not repeated"


def has_traced_parent(context: TaskContext) -> bool:
    return int.from_bytes(context.task_id[PREFIX_BYTES:], "little") >= TRACED_FROM


class Code(Protocol):
    """What the evidence about a task's code says."""

    def reaches(self, cache: Cache) -> bool: ...
    def may_read_unseen(self) -> bool: ...


class Trace:
    """What one attempt of a traced task has done. `name` identifies its function."""

    def __init__(self, context: TaskContext, name: str, site: bytes, code: Code) -> None:
        self.context = context
        self.name = name
        self.site = site
        self.code = code
        self.started_s = system.wall_time()
        self.files: TaskFiles | None = None
        self.inherited: set[File] = set()
        """The cached files that have been sent."""
        self.unsent: Union | None = None
        """The actors, and the footprints of subtasks. It is used under the lock."""
        self.actor_ids: set[bytes] = set()
        self.calls: deque[tuple[TaskRecord, Callable[[], bool]]] = deque()
        """The subtasks and writes that may be unfinished, each with a test of whether it may write."""
        self.has_sent = False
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

    def depends_on(self, cache: Cache) -> bool:
        return not cache.has_arguments if cache.function == self.name else self.code.reaches(cache)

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
        self._events: FileEvents | None = None
        self._cached: CachedFiles | None = None
        self._timeout_s = WRITES_TIMEOUT_S
        self.roots: Roots | None = None
        self.traces: dict[TaskContext, Trace] = {}
        self.function: Any = None
        """The function of the running task, also if that is not traced."""
        self.actors: dict[bytes, Actor] = {}
        """The actors that traced tasks have called from this process."""

    def watch_files(self) -> None:
        """Starts to watch, before this process loads its first task. The simulator's processes share their hooks."""
        if self.roots is None and system.owns_interpreter and self._runtime.config.watch_checkpoint_files:
            self.roots = roots = Roots(self._runtime.directory.home)
            self._cached = cached = CachedFiles(roots)
            self._events = FileEvents(roots, partial(self._is_wanted, cached), partial(self._on_access, cached))
            if not self._runtime.is_driver:
                watch_attached_databases()

    def close(self) -> None:
        if self._events is not None:
            self._events.close()

    def current(self) -> Trace | None:
        """The trace to which the calling thread contributes. A thread without a task belongs to the running one."""
        if (context := current_task.get()) is not None:
            return self.traces.get(context)
        traces = list(self.traces.values())
        return traces[-1] if traces else None

    # --- while a task runs --------------------------------------------------------------------------------------------

    def begin(self, trace: Trace, arguments: Iterable[Any]) -> None:
        context = trace.context
        context.counter = itertools.count(TRACED_FROM + context.counter()).__next__
        if not self._runtime.is_driver:
            self.traces.clear()  # A generator that was closed before its first item has left its trace.
        self.traces[context] = trace
        if self.roots is not None and (paths := paths_in(arguments)):
            self._files_of(trace).add_arguments(paths)

    def _files_of(self, trace: Trace) -> TaskFiles:
        if trace.files is None:
            assert self.roots is not None
            files = TaskFiles(self.roots, trace.started_s)
            trace.files = trace.files or files  # Another thread may have been faster.
        return trace.files

    def _is_wanted(self, cached: CachedFiles, origin: Origin) -> bool:
        is_in_task = self.function is not None or origin.is_import
        return bool(self.traces) or (is_in_task and cached.examines(origin))

    def _on_access(self, cached: CachedFiles, access: Access, origin: Origin) -> None:
        is_argument = False
        if not origin.is_import and (trace := self.current()) is not None:
            files = self._files_of(trace)
            files.add(access)
            is_argument = access.path in files.arguments and access.kind is Kind.INPUT
        if cached.examines(origin):
            cached.add(access, origin, self.function, is_argument)

    def on_subtask(self, task_id: bytes, site: bytes, footprint: Footprint) -> None:
        """Adds a footprint to that of the task's parent, if that is traced and still runs. Call it under the lock."""
        for trace in list(self.traces.values()):
            if task_id.startswith(trace.context.prefix):
                trace.add(records.for_parent(footprint, site))

    # --- sending ------------------------------------------------------------------------------------------------------

    def end(self, name: str, trace: Trace | None, result: Any) -> None:
        """A task has returned or raised. One that is not traced may still have filled a cache."""
        try:
            if self._events is not None:
                self._events.flush()
            if self._cached is not None and not self._cached.is_settled:
                self._cached.settle(name, has_ended=len(self.traces) <= (trace is not None))
            if trace is not None and (not trace.has_failed or has_traced_parent(trace.context)):
                self._send(trace, paths_in([result]) if self.roots is not None else [])
        finally:
            if trace is not None:
                self.traces.pop(trace.context, None)
            if self._events is not None and not self.traces:
                self._events.on_task_ended()

    def flush(self, trace: Trace) -> Footprint:
        """Sends and returns what a task has done since the last call, before it yields or saves its progress."""
        if self._cached is not None:
            self._cached.settle(trace.name, has_ended=False)
        return self._send(trace, None)

    def _send(self, trace: Trace, returned: list[str] | None) -> Footprint:
        has_caches = self._cached is not None and bool(self._cached.caches)
        if not (trace.files or trace.unsent or trace.calls or returned or has_caches):
            return EMPTY
        with self._untimed():
            footprint = self._take(trace, returned)
            writes_matter = has_traced_parent(trace.context) or trace.has_sent or returned is None
            if footprint != (EMPTY if writes_matter else Footprint(written=footprint.written)):
                concerns_only_progress = returned is None and footprint.doubt == _NOT_YET
                self._deliver(trace, replace(footprint, doubt="") if concerns_only_progress else footprint)
        return footprint

    def _deliver(self, trace: Trace, footprint: Footprint) -> None:
        task_id = trace.context.task_id
        content = records.encode(footprint)
        link = getattr(trace.context, "link", None)
        trace.has_sent = True
        if trace.with_reply is not None and link is not None:
            trace.with_reply[task_id] = trace.site, content
        else:
            owner = self._runtime if link is None else link.peer
            self._requests.ask(Address(owner.worker_id, owner.endpoint), "footprint", task_id, trace.site, content)

    def _take(self, trace: Trace, returned: list[str] | None) -> Footprint:
        outcome = self._await_writes(trace, has_ended=returned is not None) if trace.calls else EMPTY
        with self._runtime.lock:
            related, trace.unsent = trace.unsent, None
        union = related or Union()
        if outcome is not EMPTY:
            union.add(outcome)
        if self._cached is not None:
            files = self._files_of(trace)
            for cached in self._cached.footprints(trace.depends_on):
                if not trace.inherited.issuperset(cached.files):
                    trace.inherited.update(cached.files)
                    union.add(cached)
                    files.add_related(cached)
            if related is not None:
                files.add_related(related.footprint())
            union.add(files.take(returned, trace.code.may_read_unseen()))
        footprint = union.footprint()
        if footprint.actors:
            footprint.actors = tuple(actor for actor in footprint.actors if not trace.is_private(actor))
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
