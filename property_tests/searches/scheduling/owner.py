"""What the oracle's programs are written with: ftray's public API, with each request recorded and each value checked.

Role: shell. A task is sent only its number, and finds its work in the record. Its result begins with that number, so
every reader can check that it got the right value.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import ftray
from ftray.base import system
from ftray.util.placement_group import placement_group, placement_group_table, remove_placement_group
from property_tests.searches.scheduling.record import Request, RequestKind, Work
from property_tests.searches.scheduling.recorder import Recorder

Script = Callable[["Owner"], object]
"""What a driver does, or what a task does before its duration begins. It must not capture a `Future`."""


class Future(NamedTuple):
    number: int
    ref: Any


@dataclass
class Actor:
    request: Request
    handle: Any
    last_number: int


class _Shared:
    """What all simulated processes of a run see."""

    recorder: Recorder
    scripts: dict[int, Script]


_shared = _Shared()


def record_with(recorder: Recorder) -> None:
    _shared.recorder = recorder
    _shared.scripts = {}


class Owner:
    """A driver, or a running task. `borrowed` are the futures that the task was given inside a list."""

    def __init__(self, job: str, task: Request | None = None, borrowed: Sequence[Future] = ()) -> None:
        self.borrowed = borrowed
        self._job = job
        self._task = task
        self._name = job if task is None else str(task)
        self._recorder = _shared.recorder
        self._requests = self._recorder.record.requests
        self._functions: dict[tuple[str, int, int], Any] = {}

    # --- submitting ---------------------------------------------------------------------------------------------------

    def submit(
        self, work: Work, *arguments: Future, script: Script | None = None, lend: Sequence[Future] = ()
    ) -> Future:
        key = work.function, work.cpus, work.priority
        if key not in self._functions:
            function = ftray.remote(_function_named(work.function))
            self._functions[key] = function.options(num_cpus=work.cpus, priority=work.priority)
        number = self._add("task", work, arguments, script).number
        remote = self._functions[key].options(memory=work.memory_bytes) if work.memory_bytes else self._functions[key]
        return Future(number, remote.remote(number, list(lend), *(each.ref for each in arguments)))

    def submit_all(self, works: Sequence[Work]) -> list[Future]:
        return [self.submit(work) for work in works]

    def generate(self, item: Work, count: int) -> Iterator[Future]:
        """Runs a generator task. Each item is recorded as a call."""
        task = self._add("task", Work(f"{item.function}_all"))
        numbers = [self._add("call", replace(item, cpus=0)).number for _ in range(count)]
        function: Any = ftray.remote(_generate)
        for number, ref in zip(numbers, function.remote(task.number, numbers), strict=True):
            yield Future(number, ref)

    def create_actor(self, name: str, cpus: int = 0) -> Actor:
        request = self._add("actor", Work(name, cpus=cpus))
        actor_class: Any = ftray.remote(_Performer)
        return Actor(request, actor_class.options(num_cpus=cpus).remote(request.number), request.number)

    def call(self, actor: Actor, work: Work, *arguments: Future, script: Script | None = None) -> Future:
        request = self._add("call", replace(work, cpus=0), arguments, script)
        request.follows, actor.last_number = actor.last_number, request.number
        method = actor.handle.produce if work.stored_bytes else actor.handle.consume
        return Future(request.number, method.remote(request.number, *(each.ref for each in arguments)))

    def kill(self, actor: Actor) -> None:
        ftray.kill(actor.handle)
        actor.request.attempts[-1].end_ms = self._recorder.now_ms

    def hold_group(self, work: Work, bundles: int) -> None:
        """Waits for a placement group on one node, and removes it after the duration."""
        request = self._add("group", work)
        group = placement_group([{"CPU": work.cpus // bundles}] * bundles, strategy="STRICT_PACK")
        ftray.get(group.ready())
        node_id = placement_group_table(group)["bundles_to_node_id"][0]
        attempt = self._recorder.start(request, self._recorder.node_name(node_id))
        self.sleep(work.duration_ms)
        remove_placement_group(group)
        attempt.end_ms = self._recorder.now_ms

    def _add(
        self, kind: RequestKind, work: Work, arguments: Sequence[Future] = (), script: Script | None = None
    ) -> Request:
        numbers = tuple(each.number for each in arguments)
        request = Request(len(self._requests), work, self._recorder.now_ms, kind, self._job, self._name, numbers)
        self._requests.append(request)
        if script is not None:
            _shared.scripts[request.number] = script
        return request

    # --- waiting ------------------------------------------------------------------------------------------------------

    def get(self, *futures: Future) -> None:
        for future in futures:
            request = self._requests[future.number]
            request.blocks_borrower |= request.owner != self._name
            if len(futures) == 1:
                request.awaited_ms = min(request.awaited_ms, self._recorder.now_ms)
        with self._recorder.blocked():
            values = ftray.get([future.ref for future in futures])
        _check([future.number for future in futures], values)

    def wait(self, futures: Sequence[Future], count: int = 1) -> list[Future]:
        """Returns `count` finished ones, without fetching their values."""
        by_ref = {future.ref: future for future in futures}
        with self._recorder.blocked():
            ready, _ = ftray.wait(list(by_ref), num_returns=count, fetch_local=False)
        return [by_ref[ref] for ref in ready]

    def sleep(self, duration_ms: float) -> None:
        system.sleep(duration_ms / 1000.0)

    # --- faults -------------------------------------------------------------------------------------------------------

    def freeze(self, duration_ms: float) -> None:
        self._recorder.freeze_caller(self._name, duration_ms)

    def crash_once(self) -> None:
        """Ends the worker in the task's first attempt."""
        if self._task is not None and len(self._task.attempts) == 1:
            system.exit_now(1)

    def kill_node(self, node_id: str) -> None:
        self._recorder.kill_node(self._recorder.node_name(node_id))

    def kill_node_of(self, future: Future) -> None:
        self._recorder.kill_node(self._requests[future.number].attempts[-1].node)


# --- in workers -------------------------------------------------------------------------------------------------------


def _value(number: int) -> bytes:
    return (b"%d " % number).ljust(_shared.recorder.record.requests[number].work.stored_bytes)


def _check(numbers: Sequence[int], values: Sequence[bytes]) -> None:
    for number, value in zip(numbers, values, strict=True):
        if value != _value(number):
            raise AssertionError(f"request {number} has a wrong result: {len(value)} bytes that begin {value[:16]!r}")


def _perform(number: int, borrowed: Sequence[Future] = (), values: Sequence[bytes] = ()) -> bytes:
    request = _shared.recorder.record.requests[number]
    _check(request.arguments, values)
    with _shared.recorder.executing(request):
        if (script := _shared.scripts.get(number)) is not None:
            script(Owner(request.job, request, borrowed))
        system.sleep(request.work.duration_ms / 1000.0)
    return _value(number)


def _function_named(name: str) -> Any:
    """A function of its own for each name, because the runtime measures durations and sizes by function."""

    def function(number: int, borrowed: Sequence[Future], *values: bytes) -> bytes:
        return _perform(number, borrowed, values)

    function.__name__ = function.__qualname__ = name
    return function


def _generate(number: int, items: Sequence[int]) -> Iterator[bytes]:
    recorder = _shared.recorder
    attempt = recorder.start(recorder.record.requests[number])
    yield from map(_perform, items)
    attempt.end_ms = recorder.now_ms


class _Performer:
    def __init__(self, number: int) -> None:
        _shared.recorder.start(_shared.recorder.record.requests[number])

    def produce(self, number: int, *values: bytes) -> bytes:
        return _perform(number, (), values)

    def consume(self, number: int, *values: bytes) -> bytes:
        return _perform(number, (), values)
