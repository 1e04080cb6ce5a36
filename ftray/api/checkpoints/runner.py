"""Runs the tasks and actor methods of a job with checkpoints, in their workers.

Role: shell. A call runs in the scope that its ticket names. It reports the code that it has used, sends its footprint,
and writes its large results to their files. A generator or coroutine runs in *steps*, between which its thread may do
other work.
"""

from __future__ import annotations

import operator
import weakref
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator
from contextlib import aclosing, closing
from functools import cached_property, partial
from itertools import islice
from sys import getsizeof
from types import AsyncGeneratorType, GeneratorType, NoneType, coroutine
from typing import Any, Self

from ftray.api.checkpoints.evidence import reporter_of, substitute
from ftray.api.checkpoints.footprints import on_actor_call
from ftray.api.checkpoints.function_keys import first_hasher
from ftray.base.pickled_names import stable_name
from ftray.base.serialization.codec import Serialized, serialize
from ftray.exceptions import SerializationError
from ftray.features.checkpoints import class_ids, results
from ftray.features.checkpoints.fingerprint import Fingerprinter, UnstableError
from ftray.features.checkpoints.footprints.records import Footprint
from ftray.features.checkpoints.footprints.traces import Trace, has_traced_parent
from ftray.features.checkpoints.formats import Large
from ftray.features.checkpoints.identities import Identity
from ftray.features.checkpoints.keys import NO_SCOPE
from ftray.features.checkpoints.locations import is_url
from ftray.features.checkpoints.reach import Reached
from ftray.features.checkpoints.reporter import Reporter, Source
from ftray.features.checkpoints.requests import Address, Job
from ftray.features.checkpoints.session import Checkpoints, checkpoints_of, untimed
from ftray.features.checkpoints.stubs import Stub
from ftray.features.checkpoints.watching import Note
from ftray.features.core import Core
from ftray.features.current_core import core_or_none, get_core
from ftray.owner.shell.runtime.context import TaskContext, current_task
from ftray.owner.shell.runtime.coroutines import must_await
from ftray.owner.shell.runtime.interrupts import interruptible

RECORD_BYTES = 32 << 10
"""A call's results beyond this size get files of their own."""
SMALL_BYTES = 512
"""A stub is no smaller than such a value."""
ACTOR_COUNT = -100
"""In place of the number of results, in a `Runner` that carries an actor's class."""
TICKET = "ftray ticket"
"""The keyword under which a call of an actor may have a tuple: its ticket, its number of results, and its caller's
hashes of the actor's state before and after it."""
OTHER_STATE = (
    "its actor has restarted since an earlier call with arguments, or such a call has failed, has run meanwhile, "
    "or came from another process. Mark methods that change nothing with @ftray.method(read_only=True)"
)
_NUMBERS = frozenset((int, float, bool, NoneType))
"""Results of these types can be stored, so they need not be serialized to find that out."""

_call = interruptible(operator.call)
"""Calls user code in a frame that lets a cancellation interrupt it."""


def joined(core: Core, job: Job) -> Checkpoints:
    checkpoints = checkpoints_of(core)
    if checkpoints.job is None:
        checkpoints.join(core, job, hash_value, hash_first)
    return checkpoints


def warn_not_checkpointed(core: Core, function: str, topic: str, why: str) -> None:
    """`CheckpointedCalls.warn`, for a caller that does not hold the lock."""
    with core.runtime.lock:
        checkpoints_of(core).calls.warn(function, topic, why)
        core.runtime.flush()


@stable_name
def hash_value(value: Any) -> Identity:
    """The identity of an object's value. Also runs as a task."""
    return _identity(Fingerprinter(partial(substitute, None)), value)


@stable_name
def hash_first(value: Any) -> Identity:
    """The identity of a value, as the first release computed it."""
    return _identity(first_hasher(None), value)


def _identity(hasher: Fingerprinter, value: Any) -> Identity:
    try:
        return hasher.digest(value, "the value of a reference among its arguments")
    except UnstableError as error:
        return str(error)


@stable_name
class Runner:
    """Carries a task's function or an actor's class. `source` is None if no call is traced. With `reports`, the worker
    tells the driver which code the calls have used."""

    makes_spares = property(lambda self: vars(self).get("_makes_spares", False))
    """Whether large results get store copies. The earliest stored pickles lack the field."""
    site = b""
    """The encoded site. It is empty if no call is traced, as in the pickles that earlier releases have stored."""
    sleeps = False
    """Whether the actor waits until a call needs it, before it loads its class."""
    reporter: Reporter | None = None
    source: Source | None = None
    """Set in a worker that reports."""
    state: bytes | None = b""
    """In an actor: the hash of the calls that may have changed its state; None if no caller has that hash."""
    _notes_before: set[Note]

    def __new__(cls, *arguments: Any) -> Self:
        runner = super().__new__(cls)
        if len(arguments) <= 2 and (core := core_or_none()) is not None:  # It is being unpickled, before its function.
            runner._before_function(core, *arguments)
        return runner

    def __init__(
        self, function: Any, name: str, qualname: str, job: Job, count: int, source: Source | None, reports: bool
    ) -> None:
        self._reports_as = (source.name, source.site) if source is not None and reports else None
        self.site = b"" if source is None else source.site
        self._function = function
        self.__name__ = name
        self.__qualname__ = qualname
        self._job = job
        self._count = count
        self._makes_spares = is_url(job.location) and count != ACTOR_COUNT

    def __getnewargs__(self) -> tuple[bool, Address | None]:
        return bool(self.site), self._job.driver if self.sleeps else None

    def _before_function(self, core: Core, is_traced: bool = False, waker: Address | None = None) -> None:
        checkpoints = checkpoints_of(core)
        place = core.worker_state
        if waker is not None and core.execution is not None:
            core.execution.state.is_asleep = True
            checkpoints.requests.ask(waker, "sleep", core.execution.state.actor_id)
            core.execution.state.is_asleep = False
        if place is None or place.creation is None or not place.creation.durable:
            checkpoints.tracer.prepare(is_traced)
            if checkpoints.tracer.events is not None:
                checkpoints.tracer.events.take_between()
        self.reporter = reporter = reporter_of(core)
        self._notes_before = set() if reporter is None else set(reporter.watcher.pending)

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        if (core := core_or_none()) is None:
            return
        is_actor = self._count == ACTOR_COUNT
        if not is_actor:
            checkpoints_of(core).tracer.keep_files(self._label)
        elif core.execution is not None and core.execution.state.actor is None:
            joined(core, self._job)
            core.execution.host.wrap_method = self._wrap_method
        if (reporter := self.reporter) is None:
            return
        reporter.watcher.pending &= self._notes_before  # The roots of the function say more exactly what it has loaded.
        if not state.get("_reports_as"):
            return
        name, site = state["_reports_as"]
        self.source = source = Source(name, site, self._job.driver)
        if not is_actor:
            reporter.open(source, self._function, partial(substitute, None, first_release=True))
        elif reporter.running is None and core.worker_state is not None:
            reporter.open_actor(source, self._function, partial(substitute, None, first_release=True))

    @cached_property
    def _label(self) -> str:
        """Identifies the function in this process. Lambdas share their name."""
        return f"{self.__qualname__} {id(self._function)}"

    def reached(self) -> Reached | None:
        return None if self.reporter is None or self.source is None else self.reporter.reached(self.source)

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        call = _Running(self, self._job, self.__qualname__, self._label, args[-1], self._count)
        return call.run(self._function, args[:-1], kwargs)

    def _wrap_method(self, instance: object, name: str, method: Callable[..., Any]) -> Callable[..., Any]:
        checkpoints_of(get_core()).tracer.on_constructed(instance)
        qualname = f"{self.__qualname__}.{name}"
        declared = 1 if getattr(method, "__ftray_method_options__", {}).get("num_returns") in (None, 1) else -1

        def call(*args: Any, **kwargs: Any) -> Any:
            ticket, count, *states = kwargs.pop(TICKET, (NO_SCOPE, declared))
            return _Running(self, self._job, qualname, qualname, ticket, count, *states).run(method, args, kwargs)

        return call


class _Running:
    """One call. `name` is that of its function in the directory, and `label` in this process."""

    def __init__(
        self,
        runner: Runner,
        job: Job,
        name: str,
        label: str,
        ticket: int,
        count: int,
        before: bytes = b"",
        after: bytes = b"",
    ) -> None:
        self._before = before
        self._after = after
        self._had_state = runner.state == before
        if after != before:
            runner.state = None
        self._core = core = get_core()
        self._checkpoints = checkpoints = joined(core, job)
        self._tracer = checkpoints.tracer
        self._runner = runner
        self._job = job
        self._name = name
        self._label = label
        self._ticket = ticket
        self._count = count

    def run(self, function: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        runner = self._runner
        context = current_task.get() or TaskContext(b"", b"")
        if self._ticket != NO_SCOPE:
            context.scope = self._ticket
        if self._ticket > 0:
            self._core.repetitions.on_checkpointed(context, self._job.series, self._ticket, self._name)
        is_traced = bool(runner.site) and (self._ticket > 0 or has_traced_parent(context))
        if is_traced:
            self._core.on_actor_call = on_actor_call
        arguments = (*args, *kwargs.values()) if kwargs else args
        self._trace = trace = Trace(context, self._label, runner.site, is_traced, arguments, runner.reached)
        self._tracer.begin(trace)
        try:
            result = self._step(partial(function, *args, **kwargs) if args or kwargs else function)
        except BaseException:
            self._fail()
            raise
        kind = type(result)
        if kind in _NUMBERS:
            return self._finish(result)
        if kind is GeneratorType and self._ticket <= 0 and (self._count not in (0, 1) or context.actor_id):
            return self._outliving(self._items(result))
        if kind is AsyncGeneratorType and context.actor_id:
            return self._outliving(self._async_items(result))
        return self._awaited(result) if context.actor_id and must_await(result) else self._finish(result)

    def _step(self, function: Callable[[], Any]) -> Any:
        """Runs the call's own code. Tasks are nested in local mode, so it restores what ran before."""
        reporter, source = self._runner.reporter, self._runner.source
        events, files = self._tracer.events, self._trace.files
        outer_scope = None if events is None or files is None else events.enter(files)
        outer_source = None
        if reporter is not None:
            outer_source, reporter.running = reporter.running, source
        try:
            return _call(function)
        finally:  # A caller may also use the error.
            if events is not None:
                events.enter(outer_scope)
            if reporter is not None:
                reporter.running = outer_source
                reporter.forget_task() if source is None else reporter.report(source)

    def _fail(self) -> None:
        self._trace.has_failed = True
        self._tracer.end(self._trace)

    def _finish(self, result: Any) -> Any:
        stores = self._ticket > 0 and self._count > 0
        if self._after != self._before:
            self._runner.state = self._after if self._had_state else None
        elif stores and not (self._had_state and self._runner.state == self._before):
            with self._core.runtime.lock:
                self._trace.add(Footprint(doubt=OTHER_STATE))
        try:
            values = self._storable(result) if stores else result
        except BaseException:
            self._fail()
            raise
        if self._core.execution is not None and (stores or self._count == 1):
            self._trace.with_reply = self._core.execution.state.footprints
        self._tracer.end(self._trace)
        return values

    def _outliving(self, items: object) -> object:
        """A generator that is closed before its first item runs no code."""
        weakref.finalize(items, self._tracer.forget, self._trace)
        return items

    def _items(self, items: Generator[Any, None, Any]) -> Generator[Any, None, Any]:
        try:
            with closing(items):
                while True:
                    try:
                        item = [self._step(items.__next__)]
                    except StopIteration as stop:
                        return stop.value
                    self._tracer.flush(self._trace)
                    yield item.pop()
        finally:
            self._tracer.end(self._trace)

    async def _async_items(self, items: AsyncGenerator[Any]) -> AsyncGenerator[Any]:
        try:
            async with aclosing(items):
                async for item in items:
                    self._tracer.flush(self._trace)
                    yield item
        finally:
            self._tracer.end(self._trace)

    async def _awaited(self, awaitable: Awaitable[Any]) -> Any:
        try:
            result = await self._steps(awaitable.__await__())
        except BaseException:
            self._fail()
            raise
        return self._finish(result)

    @coroutine
    def _steps(self, steps: Generator[Any, Any, Any]) -> Generator[Any, Any, Any]:
        resume: Callable[[], Any] = partial(steps.send, None)
        with closing(steps):
            while True:
                try:
                    awaited = self._step(resume)
                except StopIteration as stop:
                    return stop.value
                try:
                    resume = partial(steps.send, (yield awaited))
                except GeneratorExit:
                    raise
                except BaseException as error:
                    resume = partial(steps.throw, error)

    # --- large results ------------------------------------------------------------------------------------------------

    def _storable(self, result: Any) -> Any:
        """The result of a checkpointed call, with stubs in place of its large values."""
        if self._count == 1:
            if type(result) in _NUMBERS and getsizeof(result) < SMALL_BYTES:
                return result
            return self._stored([result])[0]
        if isinstance(result, str | bytes) or not hasattr(result, "__iter__"):
            return result  # which fails as for any task
        values = self._step(partial(list, result if hasattr(result, "__len__") else islice(result, self._count + 1)))
        return self._stored(values) if len(values) == self._count else values

    def _stored(self, values: list[Any]) -> list[Any]:
        """The values with stubs in place of the large ones; unchanged if one cannot be stored."""
        core, checkpoints = self._core, self._checkpoints
        try:
            packed = [serialize(value) for value in values]
        except SerializationError:
            return values  # which fails as for any task
        if any(each.refs or not results.is_storable(each.inband) for each in packed):
            warn_not_checkpointed(core, self._name, "result", results.BOUND_TO_SESSION)
            return values
        room = min(RECORD_BYTES, core.runtime.config.inline_bytes_max)
        stored = []
        stubs: list[tuple[int, Stub, Serialized]] = []
        for index, (value, each) in enumerate(zip(values, packed)):
            if each.size <= max(room, SMALL_BYTES):
                room -= each.size
                stored.append(value)
            elif (large := self._write(each)) is not None:
                ids = {x: x for x in class_ids.ids_in(each.inband)}
                stored.append(stub := Stub(self._job, self._name, large, ids))
                stubs.append((index, stub, each))
            else:
                return values
        if self._runner.makes_spares and core.execution is not None:
            for index, stub, each in stubs:
                checkpoints.store_copies.write(*core.execution.runner.current(), index, stub, each)
        return stored

    def _write(self, value: Serialized) -> Large | None:
        self._tracer.stop_watching(self._trace)
        with untimed(self._core), self._tracer.unwatched():
            return self._checkpoints.large_values.write(self._job, self._name, value)
