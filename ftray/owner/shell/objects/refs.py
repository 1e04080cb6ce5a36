"""`ObjectRef`: a counted reference to an existing or future object.

Role: the handle that user code holds. The runtime increments the entry's `local` count before it creates one. The
finaliser appends the id to a deque that the next runtime call drains. It takes no lock and sends no message, so it is
safe in any thread and in the garbage collector.

Rejected: `weakref.finalize` for each reference (600 bytes); counting in `__init__` (the runtime counts under its lock
anyway).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Generator
from functools import partial
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Generic, Protocol, TypeVar

from ftray.base import system
from ftray.base.ids import OBJECT_ID_BYTES, TaskID, from_hex
from ftray.base.pickled_names import stable_name
from ftray.base.serialization.codec import load_ref, note_ref
from ftray.base.serialization.pickler import context as pickling
from ftray.base.serialization.pickler import is_noting_pinned
from ftray.base.serialization.pointers import is_pointer
from ftray.base.wire.messages import Ref
from ftray.exceptions import ForeignRefError
from ftray.owner.references.objects import FAILED, IN_STORE, INLINE, PENDING
from ftray.owner.shell.objects.futures import ObjectFuture
from ftray.owner.shell.runtime.coroutines import asyncio_loop, checkpoint, in_thread, waker
from ftray.owner.shell.runtime.state import Runtime, current, not_initialized

if TYPE_CHECKING:
    import asyncio
    import concurrent.futures
    from collections.abc import Callable, Sequence

    from ftray.owner.references.table import Entry
    from ftray.owner.shell.runtime.callbacks import Callbacks
    from ftray.owner.shell.runtime.waiting import Listeners

R_co = TypeVar("R_co", covariant=True)
"""Covariant: a reference to a list is a reference to a sequence."""


class RefSession(Protocol):
    """What a reference needs from the session that created it."""

    runtime: Runtime
    callbacks: Callbacks
    released: deque[bytes]

    def get(self, refs: Sequence[Any], timeout_s: float | None) -> list[Any]: ...

    def get_one(self, ref: Any, timeout_s: float | None) -> Any: ...

    def dismiss_errors(self, refs: Sequence[Any]) -> None: ...

    def submitted_s(self, object_id: bytes) -> float: ...

    def on_await_failed(self, entry: Entry) -> None: ...

    def on_await_cancelled(self, ref: Any, submitted_s: float) -> None: ...

    def when_ready(self, object_id: bytes, fn: Callable[[], None]) -> Listeners | None: ...


NIL = b"\xff" * OBJECT_ID_BYTES
_NO_SESSION: Any = SimpleNamespace(runtime=object(), released=deque(maxlen=0))
"""The session of references that refer to no object."""


@stable_name
class ObjectRef(Generic[R_co]):
    """A future: the id of an object, kept alive while this reference lives.

    Get its value with `ftray.get(ref)`, `await ref` (asyncio or trio) or `ref.future()`. Passing it to a remote call
    as an argument passes the value; inside another value it stays a reference.
    """

    __slots__ = ("__weakref__", "_id", "_objects")
    if TYPE_CHECKING:
        _exactly: list[R_co]  # for `api/calls/typed.py`

    def __init__(self, object_id: bytes, objects: RefSession) -> None:
        self._id = object_id
        self._objects = objects

    def __del__(self) -> None:
        try:
            self._objects.released.append(self._id)
        except AttributeError:
            pass  # created without __init__

    def binary(self) -> bytes:
        """The object's id, 20 bytes."""
        return self._id

    def hex(self) -> str:
        """The object's id in hexadecimal."""
        return self._id.hex()

    def task_id(self) -> TaskID:
        """The id of the task that produces the object, in hexadecimal."""
        return TaskID(self._id[:16])

    def is_nil(self) -> bool:
        """Whether this is the placeholder that `nil` returns."""
        return self._id == NIL

    @staticmethod
    def size() -> int:
        """The length of an id in bytes."""
        return OBJECT_ID_BYTES

    @staticmethod
    def nil() -> ObjectRef[Any]:
        """A placeholder that refers to no object."""
        return ObjectRef(NIL, _NO_SESSION)

    @staticmethod
    def from_random() -> ObjectRef[Any]:
        """A reference to no object, unequal to all others."""
        return ObjectRef(system.urandom(OBJECT_ID_BYTES), _NO_SESSION)

    @staticmethod
    def from_hex(hex_id: str) -> ObjectRef[Any]:
        """As `from_binary`, from what `hex` returned."""
        return ObjectRef.from_binary(from_hex(hex_id))

    @staticmethod
    def from_binary(id_bytes: bytes) -> ObjectRef[Any]:
        """The reference with this id. An id does not name its owner, so the result is usable only if this process holds
        the object; otherwise it can only be compared. Raises ValueError for anything but the bytes of an id."""
        if not isinstance(id_bytes, bytes) or len(id_bytes) != OBJECT_ID_BYTES:
            raise ValueError(f"the id of an object has {OBJECT_ID_BYTES} bytes, unlike {id_bytes!r:.80}")
        runtime: Any = current.runtime
        if runtime is not None:
            runtime.check_entry()
            with runtime.lock:
                if (entry := runtime.entries.get(id_bytes)) is not None and entry.local:
                    entry.local += 1
                    return ObjectRef(id_bytes, runtime.shell.objects)
        return ObjectRef(id_bytes, _NO_SESSION)

    def __hash__(self) -> int:
        return hash(self._id)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, ObjectRef) and other._id == self._id

    def __repr__(self) -> str:
        return f"ObjectRef({self._id.hex()})"

    def wire(self) -> Ref:
        """The wire form: the object's id, and its owner's id and endpoint."""
        objects = self._objects
        entry = objects.runtime.entries.get(self._id)
        if entry is None or entry.owner is None:
            return Ref(self._id, objects.runtime.worker_id, objects.runtime.endpoint)
        return Ref(self._id, entry.owner, entry.owner_endpoint)

    def __reduce__(self) -> tuple[Any, ...]:
        objects = self._objects
        if objects is _NO_SESSION:
            return _unbound, (self._id,)
        if pickling.is_for_digest:
            return tuple, ()
        check_current(self)
        contained = note_ref(self)
        wire = self.wire()
        if not contained:
            with objects.runtime.lock:
                objects.runtime.table.pin_forever(self._id, for_code=is_noting_pinned())
                objects.runtime.flush()
        return load_ref, (wire.object_id, wire.owner, wire.endpoint)

    def __copy__(self) -> ObjectRef[R_co]:
        return self

    def __deepcopy__(self, memo: dict[int, Any]) -> ObjectRef[R_co]:
        return self

    # --- waiting in other ways ---------------------------------------------------------------------------------------

    def future(self) -> concurrent.futures.Future[R_co]:
        """A `concurrent.futures.Future` of the value. Cancelling it does not cancel the task."""
        objects = self._objects
        check_current(self)
        objects.runtime.check_entry()
        objects.runtime.cluster_used = True
        future = ObjectFuture(partial(objects.get, (self,), None), objects.callbacks)
        entry = objects.runtime.entries.get(self._id)
        if entry is not None and entry.state in (INLINE, FAILED) and not _is_stored(entry):
            future.deliver()
        else:
            objects.callbacks.prepare()
            future.listen(partial(objects.when_ready, self._id))
            objects.runtime.features.on_awaited(self._id)
        return future

    def as_future(self) -> asyncio.Future[R_co]:
        """An asyncio future of the value, in the current event loop. Cancelling it does not cancel the task."""
        from ftray.owner.shell.objects.asyncio_futures import AsyncioFuture  # it imports asyncio

        return AsyncioFuture(self.future())

    def __await__(self) -> Generator[Any, Any, R_co]:
        return self._wait().__await__()

    async def _wait(self) -> R_co:
        objects = self._objects
        check_current(self)
        objects.runtime.cluster_used = True
        entry = objects.runtime.entries.get(self._id)
        waited = False
        while entry is not None and entry.state is PENDING:  # repeats if it is lost before this coroutine resumes
            wake, wait = waker()
            listeners = objects.when_ready(self._id, wake)
            objects.runtime.awaiting[wake] = (self._id, objects.runtime.context())
            submitted_s = objects.submitted_s(self._id)
            try:
                objects.runtime.features.on_awaited(self._id)
                await wait()
            except GeneratorExit:  # The garbage collector may raise it in a thread that holds the lock.
                raise
            except BaseException:
                objects.on_await_cancelled(self, submitted_s)
                raise
            finally:
                del objects.runtime.awaiting[wake]
                if listeners is not None:
                    listeners.discard(wake)
            waited = True
            if (errand := objects.runtime.reactor.errand) is not None and errand.suits_thread():
                errand.run()
            entry = objects.runtime.entries.get(self._id)
        if entry is not None and entry.state is FAILED:
            objects.on_await_failed(entry)
        if not waited and asyncio_loop() is None:
            await checkpoint()  # every trio await must be a checkpoint
        if entry is not None and _is_stored(entry):
            # Restoring from disk or unpickling may be slow, and must not block the loop.
            value: R_co = await in_thread(objects.callbacks, partial(objects.get_one, self, None))
        else:
            value = objects.get((self,), None)[0]
        return value


def _is_stored(entry: Entry) -> bool:
    return entry.state is IN_STORE or (entry.state is INLINE and is_pointer(entry.value))


@stable_name
def _unbound(object_id: bytes) -> ObjectRef[Any]:
    return ObjectRef(object_id, _NO_SESSION)


def check_current(ref: ObjectRef[Any]) -> None:
    """Raises ForeignRefError for a reference of an earlier session or another cluster."""
    if ref._objects.runtime is not current.runtime:
        if ref._objects is _NO_SESSION:
            raise ForeignRefError(
                f"{ref!r} refers to no object: it is nil, or was made from an id that this process does not hold. "
                "Pass references themselves between processes, not their ids"
            )
        if current.runtime is None:
            raise not_initialized()
        raise ForeignRefError(
            f"{ref!r} belongs to a session that has ended or to another cluster; "
            "references do not outlive ftray.shutdown()"
        )


def unreported(ref: ObjectRef[R_co]) -> ObjectRef[R_co]:
    """Marks the result of one of ftray's own calls, whose failure is handled or harmless, as never to be reported."""
    ref._objects.dismiss_errors((ref,))
    return ref
