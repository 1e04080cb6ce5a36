"""What happened in one run: when each request was submitted, ready, started and ended, and how full the nodes were.

Role: pure data. Times are virtual milliseconds since the program began.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

NEVER = math.inf
RequestKind = Literal["task", "call", "actor", "group"]


@dataclass(slots=True)
class Span:
    start_ms: float
    end_ms: float = NEVER

    def covers(self, time_ms: float) -> bool:
        return self.start_ms <= time_ms < self.end_ms


@dataclass(slots=True)
class Attempt:
    """One execution of a task or call, or the life of an actor or placement group."""

    node: str
    start_ms: float
    end_ms: float = NEVER
    blocked: list[Span] = field(default_factory=list)
    """When the attempt waited in `get`, and so needed no CPU."""
    lost_ms: float = NEVER
    """When the attempt was killed, or its result was lost."""

    def busy_spans(self) -> Iterator[Span]:
        start_ms = self.start_ms
        for span in self.blocked:
            yield Span(start_ms, span.start_ms)
            start_ms = min(span.end_ms, self.end_ms)
        yield Span(start_ms, self.end_ms)


@dataclass(frozen=True, slots=True)
class Work:
    """What a request asks for and does. The runtime is told only the function, CPUs, priority and `memory_bytes`."""

    function: str
    duration_ms: float = 0.0
    stored_bytes: int = 0
    """The size of the work's result in the object store; 0 if the result is inlined."""
    heap_bytes: int = 0
    cpus: int = 1
    priority: int = 0
    memory_bytes: int = 0
    """The option `memory`. It is small enough never to keep a task from a free CPU."""


@dataclass(eq=False, slots=True)
class Request:
    """A task, an actor call, an actor or a placement group."""

    number: int
    """The request's index in the record, which is in the order of submission."""
    work: Work
    submitted_ms: float
    kind: RequestKind = "task"
    job: str = "main"
    owner: str = "main"
    """The job whose driver submitted it, or the task that did."""
    arguments: tuple[int, ...] = ()
    follows: int | None = None
    """The previous call of the same actor, or the actor itself, if this request is a call."""
    attempts: list[Attempt] = field(default_factory=list)
    awaited_ms: float = NEVER
    """Since when a `get` has waited for this result alone."""
    blocks_borrower: bool = False
    """A worker other than its owner has waited for it."""

    def __str__(self) -> str:
        return f"{self.work.function}#{self.number}"


class Wait(NamedTuple):
    """The time for which a request was ready before one of its attempts."""

    request: Request
    ready_ms: float
    start_ms: float

    def __str__(self) -> str:
        request = self.request
        again = " again" if request.attempts and self.start_ms > request.attempts[0].start_ms else ""
        return (
            f"{request.kind} {request} of {request.owner} was ready{again} at {seconds(self.ready_ms)} "
            f"and waited {seconds(self.start_ms - self.ready_ms)}"
        )


class Level(NamedTuple):
    """A node's memory, from this time until its next level."""

    time_ms: float
    node: str
    store_bytes: int
    """The bytes in the node's store, including the results that its running tasks will store."""
    heap_bytes: int
    blocked_workers: int


@dataclass
class Record:
    cpus: dict[str, int]
    """The CPUs of each node."""
    store_bytes: int
    heap_bytes: int
    """The capacities of each node."""
    requests: list[Request] = field(default_factory=list)
    levels: list[Level] = field(default_factory=list)
    lost_nodes: dict[str, float] = field(default_factory=dict)
    stuck: dict[str, Span] = field(default_factory=dict)
    """Jobs whose driver was suspended, and tasks that held the GIL."""
    spilled_bytes: int = 0
    end_ms: float = 0.0
    steps: int = 0
    """The function calls of all processes, if they were counted."""

    @property
    def total_cpus(self) -> int:
        return sum(self.cpus.values())

    def done_ms(self, number: int) -> float:
        """When a request first had its result. An actor has it once it has started."""
        request = self.requests[number]
        if request.kind == "actor" and request.attempts:
            return request.attempts[0].start_ms
        return next((each.end_ms for each in request.attempts if each.end_ms < each.lost_ms), NEVER)

    def ready_ms(self, request: Request) -> float:
        """When a request first had all its arguments."""
        return max([request.submitted_ms, *map(self.done_ms, request.arguments)])

    def waits(self) -> Iterator[Wait]:
        """Yields the waits for CPUs. The retry of a task with a heap is left out: it follows a deliberate pause."""
        for request in self.requests:
            if not request.work.cpus:
                continue
            ready_ms = self.ready_ms(request)
            if not request.attempts and ready_ms < self.end_ms:
                yield Wait(request, ready_ms, self.end_ms)
            for attempt in request.attempts[: 1 if request.work.heap_bytes else None]:
                yield Wait(request, min(ready_ms, attempt.start_ms), attempt.start_ms)
                ready_ms = attempt.lost_ms

    def attempts(self) -> Iterator[tuple[Request, Attempt]]:
        return ((request, attempt) for request in self.requests for attempt in request.attempts)


def seconds(time_ms: float) -> str:
    return "never" if time_ms == NEVER else f"{time_ms / 1000:.3f} s"
