"""Runs concurrent clients of one object, and checks their history.

Role: for workloads; threads around the checkers of `ftray/chaos/checkers`.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from random import Random

from ftray.chaos.checkers.exactly_once import check_counter
from ftray.chaos.checkers.history import Recorder, Value
from ftray.chaos.checkers.linearizability import Verdict, check
from ftray.chaos.checkers.models import Model
from ftray.chaos.trace import clock_ms

from .base import EXACTLY_ONCE, LINEARIZABLE, UNSEARCHED, WorkloadContext, WrongResultError


class UnknownOutcomeError(Exception):
    """Raised by a client's call that may or may not have taken effect."""


class Clients:
    """The clients of one round. `name` names the object."""

    def __init__(self, context: WorkloadContext, name: str) -> None:
        self._context = context
        self._name = name
        self._recorder = Recorder()
        self._lock = threading.Lock()
        self._operations = 0

    def run(self, count: int, client: Callable[[str, Random], None]) -> None:
        """Runs `count` clients, each with a name and a random generator. Re-raises the first client's error."""
        names = [f"client-{index}" for index in range(count)]
        with ThreadPoolExecutor(count) as threads:
            list(threads.map(client, names, [Random(self._context.rng.random()) for _ in names]))

    def do(self, who: str, call: Callable[..., Value], action: str, *arguments: Value) -> None:
        """Calls `call(action, *arguments)` and records its start, end and result."""
        with self._lock:
            ticket = self._recorder.invoke(who, clock_ms(), action, *arguments)
        try:
            result = call(action, *arguments)
        except UnknownOutcomeError:
            with self._lock:
                self._recorder.lose(ticket)
            return
        with self._lock:
            self._recorder.complete(ticket, clock_ms(), result)
            self._operations += 1

    def check_linearizable(self, model: Model) -> None:
        """Raises WrongError if the history is not linearizable."""
        report = check(self._recorder.history(), model)
        if report.verdict is Verdict.UNDECIDED:
            self._context.judged[UNSEARCHED] += self._operations
            return
        if not report.ok:
            text = f"the history of {self._name} is not linearizable"
            raise WrongResultError(text, *str(report).splitlines(), check=LINEARIZABLE)
        self._context.judged[LINEARIZABLE] += self._operations

    def check_counted_once(self, total: int) -> None:
        """Raises WrongError if a counter that has this total has missed an increment, or counted one twice."""
        report = check_counter(self._recorder.history(), final=total)
        if not report.ok:
            raise WrongResultError(
                f"{self._name} did not count exactly once", *str(report).splitlines(), check=EXACTLY_ONCE
            )
        self._context.judged[EXACTLY_ONCE] += self._operations
