"""The results behind a `Client`'s futures.

Role: shell. A key that has a future has an entry here, with its reference. One thread waits for the unfinished tasks of
all the client's computations, and reports the keys as they end.

Rule: a computation is *used* by its keys, and by the unfinished computations that read them. Without a user, its tasks
that have not started are cancelled. Running ones finish, as on Dask's workers.
"""

from __future__ import annotations

import threading
import weakref
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any

from ftray.api.cancel import cancel
from ftray.api.entry import get_core
from ftray.api.objects import get
from ftray.base.ids import TASK_ID_BYTES
from ftray.base.wire.threads import start_thread
from ftray.exceptions import TaskCancelledError
from ftray.owner.references.objects import FAILED
from ftray.owner.shell.objects.arrivals import Arrivals
from ftray.owner.shell.objects.refs import ObjectRef, unreported
from ftray.owner.tasks.states import RACING, SENT
from ftray.util.dask.graph import Key, Node
from ftray.util.dask.scheduler import Run, error_of
from ftray.util.pool_values import writable

Report = Callable[[list[tuple[Key, "Entry", BaseException | None]]], None]
"""Takes keys that have ended, each with its error. It is called in any thread."""


@dataclass(slots=True, eq=False)
class _Computation:
    close: Callable[[], None] | None = None
    unfinished: dict[bytes, ObjectRef[Any]] = field(default_factory=dict)
    inputs: list[_Computation] = field(default_factory=list)
    users: int = 0
    appends: bool = False


@dataclass(slots=True, eq=False)
class Entry:
    value: Any
    """A reference, or a value that is only in this process."""
    computation: _Computation


class Results:
    """One client's entries. All methods are safe in any thread."""

    def __init__(self, report: Report) -> None:
        self._core = get_core()
        self._report = report
        self._lock = threading.RLock()
        self.entries: dict[Key, Entry] = {}
        self._awaited: dict[bytes, list[tuple[Key, Entry] | _Computation]] = {}
        self._arrivals = Arrivals(self._core.objects)
        self._is_watching = False
        _tables.add(self)

    @property
    def is_busy(self) -> bool:
        return bool(self._awaited)

    def add_run(self, run: Run) -> None:
        """Submits a plan, and adds its keys."""
        with self._lock:
            inputs = {entry.computation for key in run.graph if (entry := self.entries.get(key)) is not None}
            computation = _Computation(run.plan.close, inputs=list(inputs), users=1)
            computation.appends = any(node.appends for node in run.graph.values())
            for each in inputs:
                each.users += 1
        try:
            computation.unfinished = {ref._id: unreported(ref) for ref in run.start()}
            with self._lock:
                self._await(computation.unfinished, computation)
            self.add({key: run.kept(key) for key in run.plan.wanted}, computation)
        finally:
            with self._lock:
                self._drop(computation)

    def add(self, values: dict[Key, Any], computation: _Computation | None = None) -> None:
        """Adds keys, unless they have entries."""
        computation = computation or _Computation()
        here = []
        with self._lock:
            for key in [key for key in values if key not in self.entries]:
                entry = self.entries[key] = Entry(values[key], computation)
                computation.users += 1
                if isinstance(entry.value, ObjectRef):
                    self._await([entry.value._id], (key, entry))
                else:
                    here.append((key, entry, None))
        if here:
            self._report([*here])

    def values(self, keys: list[Key]) -> dict[Key, Any]:
        """Fetches the values. Raises KeyError for a key that has been released."""
        found = {key: self.entries[key].value for key in keys}
        refs = {key: value for key, value in found.items() if isinstance(value, ObjectRef)}
        return found | dict(zip(refs, map(writable, get(list(refs.values())))))

    def keep(self, key: Key) -> Any:
        """Returns a key's value or reference. Its tasks then run even if its futures are released."""
        with self._lock:
            entry = self.entries[key]
            entry.computation.users += 1
            return entry.value

    def release(self, keys: Iterable[Key], interrupts: bool = False) -> None:
        with self._lock:
            for entry in filter(None, [self.entries.pop(key, None) for key in keys]):
                ref = entry.value
                if interrupts and isinstance(ref, ObjectRef) and ref._id in self._awaited:
                    if not self._core.runtime.closed and ref._id in entry.computation.unfinished:
                        cancel(ref)
                self._drop(entry.computation)

    def _drop(self, computation: _Computation) -> None:
        """Counts a user down. A chain of computations may be too long for recursion."""
        ahead = [computation]
        while ahead:
            each = ahead.pop()
            each.users -= 1
            if each.unfinished and not each.users and not self._core.runtime.closed:
                self._core.on_cluster(_cancel_unstarted, list(each.unfinished))
            if not (each.users and each.unfinished):
                ahead += each.inputs
                each.inputs = []
            if not each.unfinished and each.close is not None:
                each.close()

    # --- the thread --------------------------------------------------------------------------------------------------

    def _await(self, object_ids: Iterable[bytes], whose: tuple[Key, Entry] | _Computation) -> None:
        new = [object_id for object_id in object_ids if object_id not in self._awaited]
        for object_id in object_ids:
            self._awaited.setdefault(object_id, []).append(whose)
        self._arrivals.add(new)
        if self._awaited and not self._is_watching:
            self._is_watching = True
            start_thread("ftray-dask-futures", self._watch)

    def _watch(self) -> None:
        """Ends when nothing is awaited, since a worker lends its CPU while one of its threads waits."""
        runtime = self._core.runtime
        while self._is_watching:
            try:
                self._arrivals.wait(None, lambda: runtime.closed)
            except OSError, ValueError:
                if not runtime.closed:
                    raise
            ended: list[tuple[Key, Entry]] = []
            with self._lock:
                arrived = self._arrivals.arrived
                for object_id in list(self._awaited) if runtime.closed else [arrived.popleft() for _ in list(arrived)]:
                    self._on_ended(object_id, ended)
                is_last = not self._awaited
                self._is_watching = not is_last
            self._report([(key, entry, self._error_of(key, entry)) for key, entry in ended])
            if is_last:
                return

    def _on_ended(self, object_id: bytes, ended: list[tuple[Key, Entry]]) -> None:
        for whose in self._awaited.pop(object_id):
            if isinstance(whose, tuple):
                ended.append(whose)
                continue
            del whose.unfinished[object_id]
            if not whose.unfinished:
                whose.users += 1
                self._drop(whose)

    def _error_of(self, key: Key, entry: Entry) -> BaseException | None:
        if self._core.runtime.closed:
            return TaskCancelledError()
        known = self._core.runtime.entries.get(entry.value._id)
        is_failed = known is not None and known.state is FAILED
        return error_of(entry.value, key, entry.computation.appends) if is_failed else None


_tables: weakref.WeakSet[Results] = weakref.WeakSet()


def known_node(key: Key) -> Node | None:
    """The node for a key that has a future in this process."""
    for table in _tables:
        if (entry := table.entries.get(key)) is not None:
            return Node(data=entry.value)
    return None


def _cancel_unstarted(object_ids: list[bytes]) -> None:
    core = get_core()
    with core.runtime.lock:
        for object_id in reversed(object_ids):
            task = core.submitter.table.by_id.get(object_id[:TASK_ID_BYTES])
            if task is not None and task.state not in (SENT, RACING):
                core.canceller.cancel_object(object_id, False, True)
        core.runtime.flush()
