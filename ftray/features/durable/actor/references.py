"""Keeps the objects that a durable actor's state and unfinished calls refer to.

Role: shell, in the actor's main thread and not under the lock unless noted.

Rules
- An object is kept by its owner (`durable/caller/keeping.py`) before a record names it. The exception is the result of
  an unfinished call in the log, which the next incarnation makes anew. It is kept before the call leaves the log.
- In a detached actor, the log also has the object's value, since no owner outlives a power cycle. So it has the values
  of the references inside. A value that is not ready is added when it is.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable, Container, Iterable
from typing import Any

from ftray.base.ids import PUT_INDEX, task_id_of
from ftray.base.serialization.codec import deserialize
from ftray.exceptions import FtrayError
from ftray.features.durable.actor.children import ChildHandles
from ftray.features.durable.actor.commits import Committer
from ftray.features.durable.log.records import DurableLog, SavedValue
from ftray.owner.references.objects import FAILED, IN_STORE, PENDING
from ftray.owner.shell.objects.access import ObjectAccess
from ftray.owner.shell.objects.borrowing import value_of
from ftray.owner.shell.objects.refs import ObjectRef
from ftray.owner.shell.objects.store_client import UnreadableError
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.shell.runtime.waiting import Callback

log = logging.getLogger("ftray.durable")

SHARE_OF_STATE_BUDGET = 4
"""The saved values may take this fraction of `held_state_bytes_max`."""

Refs = list[ObjectRef[Any]]


class LogReferences:
    """Counts the uses of objects in the log. As a container, it has their ids. `actors` are the ids of the actors known
    here."""

    def __init__(
        self,
        runtime: Runtime,
        objects: ObjectAccess,
        content: DurableLog,
        commits: Committer,
        actors: Container[bytes],
        saves_values: bool,
        class_name: str,
        children: ChildHandles,
    ) -> None:
        self._children = children
        self._runtime = runtime
        self._objects = objects
        self._log = content
        self._commits = commits
        self._actors = actors
        self._saves_values = saves_values
        self._class_name = class_name
        self._bytes_max = runtime.config.held_state_bytes_max // SHARE_OF_STATE_BUDGET
        self._uses: Counter[bytes] = Counter()
        self._refs: dict[bytes, ObjectRef[Any]] = {}
        self._new: dict[bytes, None] = {}
        """Objects that `secure` has yet to look at."""
        self._results: dict[bytes, dict[bytes, None]] = {}
        """The results of each unfinished call. They are not kept yet."""
        self._kept: set[bytes] = set()
        self._inner: dict[bytes, Refs] = {}
        """The references inside saved values."""
        self._ready: dict[bytes, None] = {}
        """Objects whose values have arrived since they were kept. Any thread adds, under the lock."""
        self._warned = False

    def __contains__(self, object_id: object) -> bool:
        return object_id in self._uses

    @property
    def due(self) -> bool:
        """Whether `secure` has work."""
        return bool(self._new or self._ready)

    # --- counting ----------------------------------------------------------------------------------------------------

    def add(self, refs: Iterable[ObjectRef[Any]]) -> None:
        """Counts a use of each. `secure` must follow before a record names them."""
        for ref in refs:
            object_id = ref.binary()
            self._uses[object_id] += 1
            if object_id not in self._refs:
                self._refs[object_id] = ref
                self._new[object_id] = None

    def remove(self, refs: Iterable[ObjectRef[Any]]) -> Refs:
        """Removes the uses that the next record lacks. Returns the references to release once that record is
        committed. Under the lock."""
        left = list(refs)
        released = []
        while left:
            object_id = left.pop().binary()
            self._uses[object_id] -= 1
            if self._uses[object_id]:
                continue
            del self._uses[object_id]
            ref = self._refs.pop(object_id)
            self._new.pop(object_id, None)
            self._results.get(task_id_of(object_id), {}).pop(object_id, None)
            if object_id in self._kept:
                self._kept.remove(object_id)
                released.append(ref)
            if self._saves_values:
                self._log.values.remove(object_id)
                left += self._inner.pop(object_id, ())
        return released

    def on_finished(self, task_ids: Iterable[bytes]) -> None:
        """Marks the results of these calls to be kept, because the calls are about to leave the log."""
        for task_id in task_ids if self._results else ():
            self._new.update(self._results.pop(task_id, ()))

    def drop_unused_values(self) -> None:
        """Drops the saved values that no record names, which a crash may leave behind. Under the lock."""
        for object_id in [x for x in self._log.values.items if x not in self._uses]:
            self._log.values.remove(object_id)

    # --- keeping -----------------------------------------------------------------------------------------------------

    def secure(self, unfinished: Container[bytes], on_ready: Callable[[], None], wait: bool = True) -> list[bytes]:
        """Makes the counted objects outlive this process, but for the results of the `unfinished` calls. Returns the
        calls whose results it has newly left out.

        `on_ready` is called under the lock when a value arrives later, and this method should run again. Without
        `wait`, the owners are only reminded: an earlier incarnation has asked them.
        """
        left_out: list[bytes] = []
        while self._new or self._ready:
            new: Refs = []
            for object_id in self._new:
                if (task_id := task_id_of(object_id)) in unfinished:
                    self._results.setdefault(task_id, {})[object_id] = None
                    left_out.append(task_id)
                else:
                    new.append(self._refs[object_id])
            self._new = {}
            self._kept.update(ref.binary() for ref in new)
            if not self._saves_values:
                self._commits.keep(new, wait)
                break
            unsaved = self._request_values(new, on_ready)
            self._commits.keep(new, wait)  # An owner answers in order, so the values that it has are here by now.
            self._children.on_kept(ref for ref in new if task_id_of(ref.binary()) in self._actors)
            with self._runtime.lock:
                ready, self._ready = self._ready, {}
            for object_id in dict.fromkeys((*unsaved, *ready)):
                if object_id in self._kept and object_id not in self._log.values.items:
                    self._save(object_id, on_ready, wait)
        return left_out

    def _request_values(self, refs: Refs, on_ready: Callable[[], None]) -> list[bytes]:
        """Returns the objects whose values the log lacks."""
        load = self._objects.ref_loader(None)
        unsaved = []
        for object_id in (ref.binary() for ref in refs if task_id_of(ref.binary()) not in self._actors):
            if (saved := self._log.values.items.get(object_id)) is None:
                unsaved.append(object_id)
            elif saved.refs:
                self._add_inner(object_id, [load(ref.object_id, ref.owner, ref.endpoint) for ref in saved.refs])
        with self._runtime.lock:
            for object_id in unsaved:
                self._watch(object_id, on_ready)
            self._runtime.flush()
        return unsaved

    def _watch(self, object_id: bytes, on_ready: Callable[[], None]) -> None:
        def ready(*_: Any) -> None:
            self._ready[object_id] = None
            on_ready()

        if (entry := self._runtime.entries[object_id]).state is PENDING:
            self._objects.add_waiter(object_id, entry, Callback(ready))

    def _add_inner(self, object_id: bytes, inner: Refs) -> None:
        self._inner[object_id] = inner
        self.add(inner)

    # --- values ------------------------------------------------------------------------------------------------------

    def _save(self, object_id: bytes, on_ready: Callable[[], None], wait: bool) -> None:
        runtime = self._runtime
        entry = self._runtime.entries[object_id]
        if wait and entry.state is PENDING and object_id.endswith(PUT_INDEX):  # its owner has it, and will answer
            self._objects.wait_while_pending([object_id])
        with runtime.lock:
            if (state := entry.state) is PENDING:
                return
            value, data = value_of(entry)
        if self._log.values.size_bytes + value.size > self._bytes_max:
            self._warn_of_limit()
            return
        try:
            data = bytes(self._objects.views_of([object_id])[0] if state is IN_STORE else data)
        except UnreadableError as error:
            with runtime.lock:
                if entry.state is IN_STORE and self._objects.may_recover([object_id]):
                    self._objects.report_unreadable(object_id, entry, error.why[object_id])
                    runtime.reactor.call_later(1_000.0, lambda: self._look_again(object_id, on_ready))
                runtime.flush()
            return
        inner = [] if state is FAILED else self._references_in(object_id, data)
        self._add_inner(object_id, inner)
        wire = self._refs[object_id].wire()
        saved = SavedValue(wire.owner, wire.endpoint, data, state is FAILED, tuple(ref.wire() for ref in inner))
        with runtime.lock:
            self._log.values.set(object_id, saved)

    def _look_again(self, object_id: bytes, on_ready: Callable[[], None]) -> None:
        if object_id in self._runtime.entries:
            self._ready[object_id] = None
            self._watch(object_id, on_ready)
            on_ready()

    def _references_in(self, object_id: bytes, data: bytes) -> Refs:
        """Returns the references inside a value. Only the value's owner knows them, so the value is unpickled."""
        found: dict[ObjectRef[Any], None] = {}
        load = self._objects.ref_loader(object_id)

        def note(inner_id: bytes, owner: bytes, endpoint: str) -> Any:
            found[ref := load(inner_id, owner, endpoint)] = None
            return ref

        entry = self._runtime.entries[object_id]
        if entry.contains if entry.owner is None else b"load_ref" in data:
            try:
                deserialize(data, note)
            except FtrayError:
                pass  # the actor may only pass it on, without the modules to load it
        return list(found)

    def _warn_of_limit(self) -> None:
        if not self._warned:
            self._warned = True
            log.warning(
                "the objects that the state of the detached durable actor %s refers to take more than %d MiB. Further "
                "ones are not written to the heads' disks, and a power cycle of the whole cluster would lose them. "
                "Raise the setting held_state_bytes_max, of which they may take a quarter, or keep them in files",
                self._class_name,
                self._bytes_max >> 20,
            )
