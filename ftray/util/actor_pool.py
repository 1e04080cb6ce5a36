"""`ActorPool`: a fixed set of actors that run one call each, with ordered or unordered results.

Role: shell on the public API. Submissions queue here, in order, while no actor is idle. An `Arrivals` collects
completions. `get_next` and `get_next_unordered` process them (mark the actor idle or dead, start a queued submission)
in the caller's thread, because starting a submission calls the user's `fn`. So, as in Ray, an actor counts as busy
until one of these two is called after its call has finished.

Rules: every submission has a *slot* until its result or error is returned. A dead actor leaves the pool and receives no
more submissions. When no actor is left, queued submissions fail with the last death's error.

Rejected: waiting only for the next slot (the other actors would sit idle); starting queued submissions in a background
thread (`fn` would run in two threads).
"""

from __future__ import annotations

import operator
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import chain, repeat
from typing import Any

from ftray.api.actor import ActorHandle
from ftray.api.entry import get_core
from ftray.api.objects import check_timeout, get
from ftray.base import system
from ftray.base.serialization.reductions import SCALARS
from ftray.base.wire.user_signals import raised_by_handler, uninterrupted
from ftray.exceptions import ActorDiedError, FtrayError, GetTimeoutError, SerializationError
from ftray.owner.shell.objects.arrivals import Arrivals
from ftray.owner.shell.objects.refs import ObjectRef
from ftray.util.pool_values import pack, unpack

type Fn[V] = Callable[[Any, V], Any]


@dataclass(slots=True, eq=False)
class _Slot:
    """One submission that has started."""

    index: int
    actor: ActorHandle | None
    """The actor that runs the call; None once the call is done."""
    result: Any
    """A reference, or a list of them for a method with several results."""
    error: Exception | None
    """The error that prevented the call from starting."""
    left: set[bytes] = field(default_factory=set)
    """Objects that are not ready."""


class ActorPool[V = Any]:
    """Runs calls on a fixed set of actors, one call per actor at a time. Not thread-safe.

    `fn(actor, value)` calls a method of the actor and returns the reference.

        pool = ActorPool([Worker.remote(), Worker.remote()])
        list(pool.map(lambda actor, value: actor.double.remote(value), [1, 2, 3]))

    Raises TypeError unless given a list of actor handles.
    """

    def __init__(self, actors: Iterable[ActorHandle]) -> None:
        if isinstance(actors, ActorHandle | str | bytes) or not isinstance(actors, Iterable):
            raise TypeError(f"ActorPool takes a list of actor handles, not {type(actors).__name__}")
        self._idle: list[ActorHandle] = list(actors)
        for index, actor in enumerate(self._idle):
            _check_actor(actor, f"item {index} of the actors")
        self._core = get_core([actor._ftray_ref for actor in self._idle])
        self._arrivals = Arrivals(self._core.objects)
        self._map_end = 0
        """The calls below this index belong to a `map` whose results are being read."""
        self._slots: dict[int, _Slot] = {}
        """Submissions that have started and are not yet returned, by index."""
        self._slot_of: dict[bytes, _Slot] = {}
        """Slots by pending object id, including abandoned calls whose actors are still busy."""
        self._done: deque[_Slot] = deque()
        """Slots in completion order, including some already returned."""
        self._queue: deque[tuple[Fn[V], V]] = deque()
        self._next_index = 0
        self._next_return = 0
        self._last_death: ActorDiedError | None = None

    # --- results of many ---------------------------------------------------------------------------------------------

    def map(self, fn: Fn[V], values: Iterable[V]) -> Iterator[Any]:
        """Calls `fn(actor, value)` for each value; iterates over the results in the order of the values.

        Submits all values immediately and discards unfetched earlier results. Iteration can continue after an error.
        """
        return self._map(fn, values, self.get_next)

    def map_unordered(self, fn: Fn[V], values: Iterable[V]) -> Iterator[Any]:
        """Like `map`, but yields results in completion order."""
        return self._map(fn, values, self.get_next_unordered)

    def _map(self, fn: Fn[V], values: Iterable[V], take: Callable[[], Any]) -> Iterator[Any]:
        self._queue.clear()
        self._slots.clear()
        self._done.clear()
        self._next_return = self._next_index
        for value in values:
            self._submit(fn, value, may_change=not isinstance(values, Sequence))
        end = self._next_index + len(self._queue)

        def take_first() -> Any:
            self._map_end = end
            for object_id in list(self._slot_of):
                self._core.mark_read_ahead(object_id)
            return take()

        # Unlike a generator, it continues after an error.
        return map(operator.call, chain([take_first], repeat(take)))

    # --- one by one --------------------------------------------------------------------------------------------------

    def submit(self, fn: Fn[V], value: V) -> None:
        """Calls `fn(actor, value)` on an idle actor, now or as soon as there is one.

        If `fn` runs now, its exception is raised here and the actor stays idle. Otherwise `get_next` raises it, and
        `fn` gets a copy of the value as it is now.
        """
        self._submit(fn, value, may_change=True)

    def _submit(self, fn: Fn[V], value: V, may_change: bool) -> None:
        if not callable(fn):
            raise TypeError(f"fn must be a function of an actor and a value, not {type(fn).__name__}")
        if self._idle and not self._queue:
            self._start(fn, value)
        else:
            is_copied = may_change and type(value) not in SCALARS and not isinstance(value, ObjectRef | ActorHandle)
            self._queue.append(self._with_copy(fn, value) if is_copied else (fn, value))

    def _with_copy(self, fn: Fn[V], value: V) -> tuple[Fn[V], Any]:
        """A value that cannot be pickled is only for `fn` itself, and stays as it is."""
        try:
            return lambda actor, packed: fn(actor, unpack(packed)), pack(self._core, value, "value")
        except SerializationError:
            return fn, value

    def _start(self, fn: Fn[V], value: V) -> None:
        actor = self._idle[-1]
        try:
            del self._idle[-1]  # A handler could run after `pop()`.
            self._add_slot(actor, fn(actor, value))
        except BaseException:
            self._idle.append(actor)
            raise

    @uninterrupted
    def _add_slot(self, actor: ActorHandle, result: Any) -> None:
        refs = result if isinstance(result, list | tuple) else [result]
        for ref in refs:
            if not isinstance(ref, ObjectRef):
                raise TypeError(
                    f"fn must return the reference of its call (or a list of them), not {type(ref).__name__}: "
                    "return actor.method.remote(value)"
                )
            if ref._id in self._slot_of:
                raise ValueError(f"fn returned {ref!r} for two values: it must call the actor for each")
        slot = _Slot(self._next_index, actor, result, None)
        self._next_index += 1
        self._slots[slot.index] = slot
        slot.left = {ref._id for ref in refs}
        if not refs:
            self._finished(slot)
        for object_id in slot.left:
            self._slot_of[object_id] = slot
            if slot.index < self._map_end:
                self._core.mark_read_ahead(object_id)
        self._arrivals.add(slot.left)

    def _start_queued(self) -> None:
        while self._queue and self._idle:
            fn, value = self._queue[0]
            calls = self._idle[-1]._ftray_calls
            latest_id = calls.latest_id
            try:
                del self._queue[0]  # A handler could run after `popleft()`.
                self._start(fn, value)
            except BaseException as error:
                self._on_start_failed(fn, value, error, has_called=calls.latest_id != latest_id)

    @uninterrupted
    def _on_start_failed(self, fn: Fn[V], value: V, error: BaseException, has_called: bool) -> None:
        """Makes an error of `fn` the submission's result. An interrupt is raised instead, and the submission keeps its
        place."""
        if isinstance(error, Exception) and not raised_by_handler(error):
            self._not_started(error)
            return
        if has_called:
            self._not_started(
                FtrayError(
                    f"the result of this call is lost: {type(error).__name__} interrupted fn after it had called the "
                    "actor. Submit the value again if the call is safe to repeat, and let the call be fn's last step"
                )
            )
        else:
            self._queue.appendleft((fn, value))
        raise error

    def _not_started(self, error: Exception) -> None:
        slot = _Slot(self._next_index, None, None, error)
        self._next_index += 1
        self._slots[slot.index] = slot
        self._done.append(slot)

    def has_next(self) -> bool:
        """Whether any result has not been returned yet."""
        return bool(self._slots or self._queue)

    def get_next(self, timeout: float | None = None, ignore_if_timedout: bool = False) -> Any:
        """Returns the next result in submission order, waiting at most `timeout` seconds.

        Raises the call's error (ActorDiedError if its actor died), StopIteration if nothing is pending, or
        GetTimeoutError (a TimeoutError). After a timeout, `ignore_if_timedout` discards the result; otherwise the next
        call waits for it again. Raises ValueError if `get_next_unordered` has returned a later result, or if the pool
        has no actors.
        """
        self._begin_get(timeout)
        index = self._next_return
        if index not in self._slots and (index < self._next_index or not self._queue):
            raise ValueError("get_next() cannot follow get_next_unordered(), which has returned later results already")

        def finished_slot() -> _Slot | None:
            slot = self._slots.get(index)
            return slot if slot is not None and slot.actor is None else None

        slot = self._wait_for(finished_slot, timeout)
        if slot is not None:
            return self._return(slot)
        waiting = self._slots.get(index)
        return self._timed_out(timeout, waiting, ignore_if_timedout)

    def get_next_unordered(self, timeout: float | None = None, ignore_if_timedout: bool = False) -> Any:
        """Returns the next result in completion order, waiting at most `timeout` seconds.

        Raises as `get_next` does. On a timeout, `ignore_if_timedout` discards the oldest submission.
        """
        self._begin_get(timeout)
        slot = self._wait_for(self._first_done, timeout)
        if slot is not None:
            return self._return(slot)
        return self._timed_out(timeout, next(iter(self._slots.values()), None), ignore_if_timedout)

    def _begin_get(self, timeout: float | None) -> None:
        check_timeout(timeout)
        if not self.has_next():
            raise StopIteration("no result is left to get: nothing was submitted since the last one")
        self._take_arrived()

    def _first_done(self) -> _Slot | None:
        done = self._done
        while done and done[0].index not in self._slots:
            done.popleft()
        return done[0] if done else None

    def _wait_for(self, finished_slot: Callable[[], _Slot | None], timeout: float | None) -> _Slot | None:
        deadline = None if timeout is None else system.monotonic() + timeout
        while (slot := finished_slot()) is None:
            if not self._slot_of and not self._idle:  # no actor is busy or idle
                raise ValueError("the pool has no actors: push() one")
            left = None if deadline is None else deadline - system.monotonic()
            if left is not None and left <= 0 and not self._arrivals.arrived:
                return None
            self._arrivals.wait(left)
            self._take_arrived()
        return slot

    def _take_arrived(self) -> None:
        """Processes completed calls."""
        self._finish_arrived()
        self._start_queued()
        if self._queue and not self._idle and not self._slot_of and self._last_death is not None:
            # The last actor is dead. Until `push` adds another, each submission fails with that error.
            for _ in range(len(self._queue)):
                self._fail_first_queued()

    @uninterrupted
    def _fail_first_queued(self) -> None:
        self._queue.popleft()
        self._not_started(ActorDiedError(f"no actor of the pool is left; the last error: {self._last_death}"))

    @uninterrupted
    def _finish_arrived(self) -> None:
        arrived = self._arrivals.arrived
        while arrived:
            object_id = arrived.popleft()
            slot = self._slot_of.pop(object_id)
            slot.left.discard(object_id)
            if not slot.left:
                self._finished(slot)

    def _finished(self, slot: _Slot) -> None:
        actor, slot.actor = slot.actor, None
        assert actor is not None
        death = _death(slot.result)
        if death is None:
            self._idle.append(actor)
        else:
            self._last_death = death
        if self._slots.get(slot.index) is slot:
            self._done.append(slot)

    def _return(self, slot: _Slot) -> Any:
        """Consumes a slot, unless a signal handler's exception interrupts the reading of its result."""
        if slot.error is not None:
            self._drop(slot)
            raise slot.error
        try:
            result = get(slot.result)
        except BaseException as error:
            if not raised_by_handler(error):
                self._drop(slot)
            raise
        self._drop(slot)
        return result

    @uninterrupted
    def _drop(self, slot: _Slot) -> None:
        del self._slots[slot.index]
        self._next_return = max(self._next_return, slot.index + 1)

    def _timed_out(self, timeout: float | None, slot: _Slot | None, ignore: bool) -> Any:
        text = f"no result within {timeout:g} s"
        if ignore and slot is not None:
            self._drop(slot)
            text += f"; the call of {slot.result!r} was abandoned, and its actor stays busy until the call ends"
        elif ignore:
            self._queue.popleft()
            text += "; the submission was abandoned before an actor was free for it"
        raise GetTimeoutError(text)

    # --- actors ------------------------------------------------------------------------------------------------------

    def has_free(self) -> bool:
        """Whether an actor is idle and no submission is queued."""
        return bool(self._idle) and not self._queue

    def pop_idle(self) -> ActorHandle | None:
        """Removes and returns an idle actor; None if there is none."""
        return self._idle.pop() if self.has_free() else None

    def push(self, actor: ActorHandle) -> None:
        """Adds an actor. Raises ValueError if it is already in the pool, TypeError if it is not a handle."""
        _check_actor(actor, "the argument of push()")
        if actor in self._idle or any(slot.actor == actor for slot in self._slot_of.values()):
            raise ValueError(f"{actor!r} belongs to the pool already")
        self._idle.append(actor)
        self._start_queued()

    def __del__(self) -> None:
        arrivals = getattr(self, "_arrivals", None)  # missing if the arguments were invalid
        if arrivals is not None:
            arrivals.close()


def _check_actor(actor: Any, what: str) -> None:
    if not isinstance(actor, ActorHandle):
        hint = ": make one with .remote()" if callable(getattr(actor, "remote", None)) else ""
        raise TypeError(f"{what} must be an actor handle, not {type(actor).__name__}{hint}")


def _death(result: Any) -> ActorDiedError | None:
    """Returns a finished call's error if it shows that the actor is permanently dead."""
    for ref in result if isinstance(result, list | tuple) else [result]:
        entry = ref._objects.runtime.entries.get(ref._id)
        error = entry and ref._objects.runtime_error_of(entry)
        if type(error) is ActorDiedError:  # not the TaskError of a failed argument
            return error
    return None
