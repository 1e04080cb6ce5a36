"""`as_completed` and `map_unordered`: results in completion order.

Role: shell on the public API. Both iterators continue after an error: a task's error is raised in place of its result,
and the following `next()` returns the next result. Closing or dropping an iterator releases its references; the tasks
run to completion. A signal handler's exception takes the place of no result.

Rejected: generators (one that raises is finished, so the first failure would hide all other results); yielding in
batches of `chunk_size` (the first result would wait for others; here it only limits each read).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import islice
from typing import TYPE_CHECKING, Any, Literal, overload

from ftray.api.calls.options import check_integer
from ftray.api.entry import get_core
from ftray.api.objects import check_refs, check_timeout
from ftray.base import system
from ftray.base.wire.user_signals import deferred, raised_by_handler, uninterrupted
from ftray.exceptions import GetTimeoutError
from ftray.features.core import Core
from ftray.owner.references.objects import IN_STORE
from ftray.owner.shell.objects.arrivals import Arrivals
from ftray.owner.shell.objects.refs import ObjectRef
from ftray.owner.shell.runtime.interrupts import deliver_signals

if TYPE_CHECKING:
    from ftray.api.calls.typed import Calls, Exactly, Runs


DEFAULT_CHUNK_SIZE = 10
DEFAULT_BACKPRESSURE_SIZE = 100


@overload
def as_completed[R](
    refs: Iterable[Exactly[R]],
    *,
    chunk_size: int = DEFAULT_CHUNK_SIZE,
    yield_obj_refs: Literal[False] = False,
    return_exceptions: Literal[False] = False,
    timeout: float | None = None,
    fetch_local: bool = True,
) -> Completions[R]: ...
@overload
def as_completed(
    refs: Iterable[ObjectRef[Any]],
    *,
    chunk_size: int = DEFAULT_CHUNK_SIZE,
    yield_obj_refs: bool = False,
    return_exceptions: bool = False,
    timeout: float | None = None,
    fetch_local: bool = True,
) -> Completions[Any]: ...
def as_completed(
    refs: Iterable[Any],
    *,
    chunk_size: int = DEFAULT_CHUNK_SIZE,
    yield_obj_refs: bool = False,
    return_exceptions: bool = False,
    timeout: float | None = None,
    fetch_local: bool = True,
) -> Completions[Any]:
    """Iterates over the values of references in the order in which they become ready.

    With `yield_obj_refs` it yields the references instead. `timeout` is in seconds, for the whole iteration, counted
    from this call. At most `chunk_size` ready values are read from the store at a time.

    `next()` raises a task's error in place of its result, and iteration can continue. With `return_exceptions` it
    returns the error instead. It always raises GetTimeoutError on timeout.

    Raises TypeError unless given a list of references, ValueError for duplicates or a `chunk_size` below 1.

    `fetch_local` is accepted for Ray's programs, and changes nothing.
    """
    if isinstance(refs, ObjectRef):
        raise TypeError("ftray.util.as_completed takes a list of references: use as_completed([ref])")
    given: Any = refs
    if isinstance(given, Iterable) and not isinstance(given, list | tuple | str | bytes):
        given = list(given)
    checked = check_refs(given, "util.as_completed")
    check_integer("chunk_size", chunk_size, "as_completed", 1)
    check_timeout(timeout)
    completions = Completions[Any](get_core(checked), chunk_size, yield_obj_refs, return_exceptions, timeout)
    completions.add(checked)
    return completions


@overload
def map_unordered[R](
    fn: Calls[R],
    items: Iterable[Any],
    *,
    backpressure_size: int | None = DEFAULT_BACKPRESSURE_SIZE,
    chunk_size: int = DEFAULT_CHUNK_SIZE,
    yield_obj_refs: Literal[False] = False,
    return_exceptions: Literal[False] = False,
    timeout: float | None = None,
    fetch_local: bool = True,
) -> Completions[R]: ...
@overload
def map_unordered[R](
    fn: Runs[Callable[..., R]],
    items: Iterable[Any],
    *,
    backpressure_size: int | None = DEFAULT_BACKPRESSURE_SIZE,
    chunk_size: int = DEFAULT_CHUNK_SIZE,
    yield_obj_refs: Literal[False] = False,
    return_exceptions: Literal[False] = False,
    timeout: float | None = None,
    fetch_local: bool = True,
) -> Completions[R]: ...
@overload
def map_unordered(
    fn: Any,
    items: Iterable[Any],
    *,
    backpressure_size: int | None = DEFAULT_BACKPRESSURE_SIZE,
    chunk_size: int = DEFAULT_CHUNK_SIZE,
    yield_obj_refs: bool = False,
    return_exceptions: bool = False,
    timeout: float | None = None,
    fetch_local: bool = True,
) -> Completions[Any]: ...
def map_unordered(
    fn: Any,
    items: Iterable[Any],
    *,
    backpressure_size: int | None = DEFAULT_BACKPRESSURE_SIZE,
    chunk_size: int = DEFAULT_CHUNK_SIZE,
    yield_obj_refs: bool = False,
    return_exceptions: bool = False,
    timeout: float | None = None,
    fetch_local: bool = True,
) -> Completions[Any]:
    """Calls a remote function or actor method on each item, and yields the results in completion order.

    Items are read as results are consumed: at most `backpressure_size` calls are unfinished or unconsumed at a time.
    None submits all items at the first `next()`. The other arguments and error handling match `as_completed`. If
    `items` itself raises, the error is raised once, no more items are read, and submitted results still arrive.

    Raises TypeError if `fn` is not a remote function with one result or `items` is not iterable, ValueError for sizes
    below 1.
    """
    submit = getattr(fn, "remote", None)
    if not callable(submit):
        raise TypeError(f"map_unordered calls a remote function: decorate {fn!r:.80} with @ftray.remote")
    if backpressure_size is not None:
        check_integer("backpressure_size", backpressure_size, "map_unordered", 1)
    check_integer("chunk_size", chunk_size, "map_unordered", 1)
    check_timeout(timeout)
    return _Mapped(submit, iter(items), backpressure_size, chunk_size, yield_obj_refs, return_exceptions, timeout)


class Completions[R](Iterator[R]):
    """The iterator that `as_completed` returns. `close()` releases the remaining results. Not thread-safe."""

    def __init__(
        self, core: Core, chunk_size: int, yield_obj_refs: bool, return_exceptions: bool, timeout_s: float | None
    ) -> None:
        self._core = core
        self._chunk_size = chunk_size
        self._yield_obj_refs = yield_obj_refs
        self._return_exceptions = return_exceptions
        self._timeout_s = timeout_s
        self._deadline = None if timeout_s is None else system.monotonic() + timeout_s
        self._held: dict[bytes, ObjectRef[Any]] = {}
        """References whose results have not been yielded."""
        self._batch: deque[bytes] = deque()
        self._read: dict[bytes, Any] = {}
        self._arrivals = Arrivals(core.objects, paces_producers=True)

    @uninterrupted
    def add(self, refs: Sequence[ObjectRef[Any]]) -> None:
        """Adds references to wait for. Raises ValueError for a duplicate."""
        ids = [ref._id for ref in refs]
        held = self._held
        for index, object_id in enumerate(ids):
            if object_id in held:
                for added in ids[:index]:
                    del held[added]
                raise ValueError(f"each reference may appear only once; item {index} ({refs[index]!r}) is a duplicate")
            held[object_id] = refs[index]
        self._arrivals.add(ids)

    def __next__(self) -> R:
        batch = self._batch
        if not batch:
            if not self._held:
                raise StopIteration
            self._next_batch()
        object_id = batch[0]
        result: Any
        if self._yield_obj_refs:
            result = self._held[object_id]
        elif object_id in self._read:
            result = self._read[object_id]
        else:
            try:
                result = self._core.objects.get((self._held[object_id],), None, self._return_exceptions)[0]
            except BaseException as error:
                if not raised_by_handler(error):
                    self._drop_first()
                raise
        if deferred:
            deliver_signals()
        self._drop_first()
        return result  # type: ignore[no-any-return]

    @uninterrupted
    def _drop_first(self) -> None:
        object_id = self._batch.popleft()
        del self._held[object_id]
        self._read.pop(object_id, None)

    def _next_batch(self) -> None:
        arrivals = self._arrivals
        if not arrivals.arrived:
            left = None if self._deadline is None else max(0.0, self._deadline - system.monotonic())
            if not arrivals.wait(left, explains=True):
                pending = self._core.objects.describe_pending(list(self._held), self._timeout_s)
                raise GetTimeoutError(pending)
        self._take_arrived()
        if not self._yield_obj_refs:
            self._read_stored()

    @uninterrupted
    def _take_arrived(self) -> None:
        arrived = self._arrivals.arrived
        for _ in range(min(self._chunk_size, len(arrived))):
            self._batch.append(arrived.popleft())

    def _read_stored(self) -> None:
        """Maps several stored values with one request to the node."""
        core = self._core
        entries = core.runtime.entries
        stored = [x for x in self._batch if (entry := entries.get(x)) is not None and entry.state is IN_STORE]
        if len(stored) > 1:
            try:
                rollbacks = core.objects.uses.rollbacks
                values = core.objects.load_stored(stored)
                if core.objects.mark_seen(stored, rollbacks):
                    self._read.update(zip(stored, values, strict=True))
            except Exception as error:  # one is lost or cannot be unpickled: reading them singly raises its error
                if raised_by_handler(error):
                    raise

    def close(self) -> None:
        """Ends the iteration and releases the remaining results."""
        self._arrivals.close()
        self._batch.clear()
        self._read.clear()
        self._held.clear()

    def __enter__(self) -> Completions[R]:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.close()

    def __del__(self) -> None:
        arrivals = getattr(self, "_arrivals", None)  # missing if there was no session
        if arrivals is not None:
            arrivals.close()


class _Mapped(Completions[Any]):
    def __init__(
        self,
        submit: Callable[[Any], Any],
        items: Iterator[Any],
        limit: int | None,
        chunk_size: int,
        yield_obj_refs: bool,
        return_exceptions: bool,
        timeout_s: float | None,
    ) -> None:
        super().__init__(get_core(), chunk_size, yield_obj_refs, return_exceptions, timeout_s)
        self._submit = submit
        self._items: Iterator[Any] | None = items
        self._limit = limit
        self._unsubmitted: list[Any] = []
        """The item that has been read but not submitted, if any."""
        self._submitted: list[ObjectRef[Any]] = []
        """The references that are not held yet."""

    def __next__(self) -> Any:
        if self._items is not None and (self._limit is None or len(self._held) < self._limit):
            self._fill(self._items)
        return super().__next__()

    def _fill(self, items: Iterator[Any]) -> None:
        room = None if self._limit is None else self._limit - len(self._held)
        try:
            while room is None or len(self._submitted) < room:
                try:
                    if not self._unsubmitted:
                        self._unsubmitted.extend(islice(items, 1))  # No handler runs between reading and storing.
                except BaseException as error:
                    if not raised_by_handler(error):
                        self._items = None
                    raise
                if not self._unsubmitted:
                    self._items = None
                    break
                try:
                    self._on_submitted(self._submit(self._unsubmitted[0]))
                except BaseException as error:
                    if not raised_by_handler(error):  # `remote` runs handlers only before it submits.
                        self._unsubmitted.clear()
                    raise
        finally:
            self._hold_submitted()

    @uninterrupted
    def _on_submitted(self, ref: Any) -> None:
        if not isinstance(ref, ObjectRef):
            raise TypeError(f"map_unordered calls functions with one result; this call returned {type(ref).__name__}")
        self._core.mark_read_ahead(ref._id)
        self._submitted.append(ref)
        self._unsubmitted.clear()

    @uninterrupted
    def _hold_submitted(self) -> None:
        refs, self._submitted = self._submitted, []
        self.add(refs)

    def close(self) -> None:
        self._items = None
        self._unsubmitted.clear()
        super().close()
