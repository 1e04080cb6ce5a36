"""Clients that use one thing at the same time, and the judgement of what they saw.

Role: for workloads; threads around the checkers of `ftray/chaos/checkers`.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from random import Random

from ftray.chaos.checkers.exactly_once import check_counter
from ftray.chaos.checkers.history import Recorder, Value
from ftray.chaos.checkers.linearizability import check
from ftray.chaos.checkers.models import Model
from ftray.chaos.record import EXACTLY_ONCE, LINEARIZABLE
from ftray.chaos.trace import clock_ms
from ftray.chaos.workloads.base import Place, WrongError


class Clients:
    """Those of one round. `name` is that of what they use."""

    def __init__(self, place: Place, name: str) -> None:
        self._place = place
        self._name = name
        self._recorder = Recorder()
        self._lock = threading.Lock()
        self._operations = 0

    def run(self, count: int, client: Callable[[str, Random], None]) -> None:
        """Runs so many to their ends, each with its name and its own chance. Raises what the first one has raised."""
        names = [f"client-{index}" for index in range(count)]
        with ThreadPoolExecutor(count) as threads:
            list(threads.map(client, names, [Random(self._place.rng.random()) for _ in names]))

    def do(self, who: str, call: Callable[..., Value], action: str, *arguments: Value) -> None:
        """One operation, `call(action, *arguments)`: it is recorded when it began, when it ended and what it gave."""
        with self._lock:
            ticket = self._recorder.invoke(who, clock_ms(), action, *arguments)
        result = call(action, *arguments)
        with self._lock:
            self._recorder.complete(ticket, clock_ms(), result)
            self._operations += 1

    def check_linearizable(self, model: Model) -> None:
        """Raises WrongError if what they saw is impossible for one such object."""
        report = check(self._recorder.history(), model)
        if not report.ok:
            text = f"what clients saw of {self._name} is impossible"
            raise WrongError(text, *str(report).splitlines(), check=LINEARIZABLE)
        self._place.judged[LINEARIZABLE] += self._operations

    def check_counted_once(self, total: int) -> None:
        """Raises WrongError if a counter that has this total has missed an increment, or counted one twice."""
        report = check_counter(self._recorder.history(), final=total)
        if not report.ok:
            raise WrongError(f"{self._name} did not count exactly once", *str(report).splitlines(), check=EXACTLY_ONCE)
        self._place.judged[EXACTLY_ONCE] += self._operations
