"""The identities of objects: what a reference contributes to the key of a call that takes it.

Role: shell, under the runtime's lock unless noted.

- A checkpointed result has its call's key and its stored digest, so nothing is loaded. If the call had to run again and
  gave another value, the identity is another, and so are all keys downstream.
- Any other object has a hash of its content, since nothing says that it is the same in each run. A small one is hashed
  here, and a large one by a task, which runs where the object is. Each is hashed once.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from ftray.features.checkpoints.handoff import Handoff
from ftray.features.checkpoints.stubs import is_stub
from ftray.owner.references.objects import FAILED, INLINE, PENDING
from ftray.owner.references.table import Entry
from ftray.owner.shell.objects.access import ObjectAccess
from ftray.owner.shell.objects.refs import ObjectRef
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.shell.runtime.waiting import Callback

Identity = bytes | str
"""A hash, or why there is none. That is empty for an object that has failed."""
HashRemotely = Callable[[ObjectRef[Any]], ObjectRef[Identity]]


class Identities:
    """`hash_value` gives the identity of a loaded value."""

    def __init__(
        self, runtime: Runtime, objects: ObjectAccess, handoff: Handoff, hash_value: Callable[[Any], Identity]
    ) -> None:
        self._runtime = runtime
        self._objects = objects
        self._handoff = handoff
        self._hash_value = hash_value
        self.known: dict[bytes, Identity] = {}
        self.by_content: set[bytes] = set()
        """The objects that are identified by their content, since they are not checkpointed results."""
        self.used: set[bytes] = set()
        """The objects that are part of the keys of delivered results."""
        self._locations: dict[bytes, object] = {}
        """Where large objects were when they were hashed. One that is elsewhere now may have been reconstructed."""
        self._waiting: dict[bytes, list[Callable[[Identity], None]]] = {}

    def forget(self, object_id: bytes) -> None:
        if self.known.pop(object_id, None) is not None and self.by_content:
            self.by_content.discard(object_id)
            self._locations.pop(object_id, None)

    def _get(self, object_id: bytes) -> Identity | None:
        if (location := self._locations.get(object_id)) is not None:
            if (entry := self._runtime.entries.get(object_id)) is None or entry.value is not location:
                self.forget(object_id)
        return self.known.get(object_id)

    def get_all(self, object_ids: Sequence[bytes]) -> list[Identity] | None:
        """The identities, if all are known."""
        if not object_ids:
            return []
        found = [identity for identity in map(self._get, object_ids) if identity is not None]
        return found if len(found) == len(object_ids) else None

    def hash_ready(self, object_ids: Sequence[bytes]) -> None:
        """Hashes those of the caller's objects that are small and ready. Not under the lock."""
        for object_id in object_ids:
            if object_id not in self.known and object_id not in self._waiting:
                entry = self._runtime.entries.get(object_id)
                if entry is not None and _is_small(entry):
                    self.by_content.add(object_id)
                    self.known.setdefault(object_id, self._hash_here(object_id))

    def request_all(
        self, object_ids: Sequence[bytes], hash_remotely: HashRemotely, done: Callable[[list[Identity]], None]
    ) -> None:
        """Calls `done`, perhaps at once, with the identities; or with only the first reason why there is none."""
        found: dict[int, Identity] = {}
        ended = False

        def arrived(index: int, identity: Identity) -> None:
            nonlocal ended
            found[index] = identity
            if not ended and (isinstance(identity, str) or len(found) == len(object_ids)):
                ended = True
                done([identity] if isinstance(identity, str) else [found[each] for each in range(len(found))])

        if not object_ids:
            done([])
        for index, object_id in enumerate(object_ids):
            if object_id in self._waiting:
                self._waiting[object_id].append(partial(arrived, index))
            elif not ended:
                self._waiting[object_id] = [partial(arrived, index)]
                self._advance(hash_remotely, object_id, self._runtime.entries.get(object_id))

    def _advance(self, hash_remotely: HashRemotely, object_id: bytes, entry: Entry | None) -> None:
        if entry is None or entry.state is FAILED:
            self._answer(object_id, "")
        elif entry.state is PENDING:
            self._objects.add_waiter(object_id, entry, Callback(partial(self._advance, hash_remotely)))
        elif (identity := self._get(object_id)) is not None:
            self._answer(object_id, identity)
        else:
            entry.local += 1
            ref: ObjectRef[Any] = ObjectRef(object_id, self._objects)
            remotely = None if _is_small(entry) else hash_remotely
            self._objects.callbacks.submit(partial(self._hash, ref, entry.value, remotely))

    def _answer(self, object_id: bytes, identity: Identity) -> None:
        for callback in self._waiting.pop(object_id):
            callback(identity)

    def _hash_here(self, object_id: bytes) -> Identity:
        """Hashes the object in this process. Call it without the lock."""
        self._objects.mark_seen((object_id,), self._objects.uses.rollbacks)  # A key will depend on the value.
        try:
            return self._hash_value(self._objects.load_ready(object_id, None))
        except Exception as error:
            return f"an argument cannot be loaded to be hashed ({type(error).__name__})"

    def _hash(self, ref: ObjectRef[Any], value: object, hash_remotely: HashRemotely | None) -> None:
        """Hashes an object that has become ready. Runs in a callback thread."""
        if hash_remotely is None:
            self._hashed(ref, None, None, self._hash_here(ref.binary()))
            return

        def done(future: Any) -> None:
            error = future.exception()
            identity = future.result() if error is None else f"an argument could not be hashed ({type(error).__name__})"
            self._hashed(ref, value, hash_remotely if error is None else None, identity)

        try:
            hash_remotely(ref).future().add_done_callback(done)
        except Exception as error:
            self._hashed(ref, value, None, f"an argument could not be hashed ({error})")

    def _hashed(self, ref: ObjectRef[Any], location: object, again: HashRemotely | None, identity: Identity) -> None:
        def record() -> None:
            object_id = ref.binary()
            entry = self._runtime.entries.get(object_id)
            if again is not None and (entry is None or entry.value is not location):
                self._advance(again, object_id, entry)
            else:
                self.known[object_id] = identity
                self.by_content.add(object_id)
                if location is not None:
                    self._locations[object_id] = location
                self._answer(object_id, identity)

        self._handoff.post(record)


def _is_small(entry: Entry) -> bool:
    value = entry.value
    return entry.state is INLINE and not is_stub(value)
