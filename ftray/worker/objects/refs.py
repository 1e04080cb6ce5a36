"""`ObjectRef`: a counted reference to an existing or future object.

Role: the handle that user code holds. The runtime increments the entry's `local` count before it creates one. The
finaliser appends the id to a deque that the next runtime call drains. It takes no lock and sends no message, so it is
safe in any thread and in the garbage collector.

Rejected: `weakref.finalize` for each reference (600 bytes); counting in `__init__` (the runtime counts under its lock
anyway).
"""

from __future__ import annotations

from collections.abc import Generator
from functools import partial
from typing import TYPE_CHECKING, Any, Generic, TypeVar

from ftray.exceptions import ForeignRefError
from ftray.ownership.objects import FAILED, IN_STORE, INLINE, PENDING
from ftray.serialization.codec import load_ref, note_ref
from ftray.serialization.pickled_names import stable_name
from ftray.wire.messages import Ref
from ftray.worker.core import core_or_none
from ftray.worker.objects.futures import ObjectFuture
from ftray.worker.runtime.coroutines import asyncio_loop, in_thread, waker

if TYPE_CHECKING:
    import concurrent.futures

    from ftray.worker.core import Core

R_co = TypeVar("R_co", covariant=True)
"""Covariant: a reference to a list is a reference to a sequence."""


@stable_name
class ObjectRef(Generic[R_co]):
    """A future: the id of an object, kept alive while this reference lives.

    Get its value with `ftray.get(ref)`, `await ref` (asyncio or trio) or `ref.future()`. Passing it to a remote call
    as an argument passes the value; inside another value it stays a reference.
    """

    __slots__ = ("__weakref__", "_core", "_id")
    if TYPE_CHECKING:
        _exactly: list[R_co]  # for `api/typed.py`

    def __init__(self, object_id: bytes, core: Core) -> None:
        self._id = object_id
        self._core = core

    def __del__(self) -> None:
        try:
            self._core.runtime.released.append(self._id)
        except AttributeError:
            pass  # created without __init__

    def binary(self) -> bytes:
        """The object's id, 20 bytes."""
        return self._id

    def hex(self) -> str:
        """The object's id in hexadecimal."""
        return self._id.hex()

    def task_id(self) -> str:
        """The id of the task that produces the object, in hexadecimal."""
        return self._id[:16].hex()

    def is_nil(self) -> bool:
        return False

    def __hash__(self) -> int:
        return hash(self._id)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, ObjectRef) and other._id == self._id

    def __repr__(self) -> str:
        return f"ObjectRef({self._id.hex()})"

    def wire(self) -> Ref:
        """The wire form: the object's id, and its owner's id and endpoint."""
        core = self._core
        entry = core.runtime.entries.get(self._id)
        if entry is None or entry.owner is None:
            return Ref(self._id, core.runtime.worker_id, core.runtime.endpoint)
        return Ref(self._id, entry.owner, entry.owner_endpoint)

    def __reduce__(self) -> tuple[Any, ...]:
        core = self._core
        check_current(self)
        contained = note_ref(self)
        wire = self.wire()
        if not contained:
            with core.runtime.lock:
                core.runtime.table.pin_forever(self._id)
                core.runtime.flush()
        return load_ref, (wire.object_id, wire.owner, wire.endpoint)

    def __copy__(self) -> ObjectRef[R_co]:
        return self

    def __deepcopy__(self, memo: dict[int, Any]) -> ObjectRef[R_co]:
        return self

    # --- waiting in other ways ---------------------------------------------------------------------------------------

    def future(self) -> concurrent.futures.Future[R_co]:
        """A `concurrent.futures.Future` of the value. Cancelling it does not cancel the task."""
        core = self._core
        check_current(self)
        core.runtime.check_entry()
        future = ObjectFuture(self)
        entry = core.runtime.entries.get(self._id)
        if entry is not None and entry.state in (INLINE, FAILED):
            future.deliver()
        else:
            core.callbacks.prepare()
            core.objects.when_ready(self._id, future.arrived)
        return future

    def __await__(self) -> Generator[Any, Any, R_co]:
        return self._wait().__await__()

    async def _wait(self) -> R_co:
        core = self._core
        check_current(self)
        entry = core.runtime.entries.get(self._id)
        waited = False
        while entry is not None and entry.state is PENDING:  # repeats if it is lost before this coroutine resumes
            wake, wait = waker()
            core.objects.when_ready(self._id, wake)
            await wait()
            waited = True
            entry = core.runtime.entries.get(self._id)
        if not waited and asyncio_loop() is None:
            import trio

            await trio.lowlevel.checkpoint()  # every trio await must be a checkpoint
        if entry is not None and entry.state is IN_STORE:
            # Restoring from disk or unpickling may be slow, and must not block the loop.
            return await in_thread(core, partial(core.objects.get_one, self, None))
        value: R_co = core.objects.get((self,), None)[0]
        return value


def check_current(ref: ObjectRef[Any]) -> None:
    """Raises ForeignRefError for a reference of an earlier session or another cluster."""
    core = core_or_none()
    if ref._core is not core:
        from ftray.worker.core import get_core

        get_core()  # raises if no session is running
        raise ForeignRefError(
            f"{ref!r} belongs to a session that is over or to another cluster; "
            "references do not outlive ftray.shutdown()"
        )
