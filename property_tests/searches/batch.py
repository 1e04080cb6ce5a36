"""Runs many seeds, in this process or in several workers.

Role: shell (processes, pipes). A `Listener` receives progress events.

Rules
- A worker is a separate process that gets one seed at a time through a socket, which is its stdin. It is killed when
  its parent dies, for any reason and at any point.
- A seed whose process dies is an ordinary failure; the batch continues in a new process.
- Ctrl-C reaches only the parent, which ends the workers.
- A seed that runs twice uses two processes with different hash seeds: within one process, a set's order would repeat.

Rejected: `multiprocessing.Pool` (it has its own threads, starts from the main module, and breaks when a worker dies); a
thread per worker (one selector is enough).
"""

from __future__ import annotations

import os
import selectors
import signal
import subprocess
import sys
from collections import deque
from collections.abc import Iterable
from contextlib import suppress
from multiprocessing.connection import Connection, Pipe
from typing import Any, Protocol

from ftray.base import system
from ftray.raylet.session.folders import default_root
from ftray.sim.cluster.isolation import ended_with
from property_tests.searches.search import Result, Search, compared


class Listener(Protocol):
    """Receives a batch's progress."""

    def started(self, seed: int) -> None:
        """A seed starts; called twice if each seed runs twice."""

    def found(self, outcome: Result) -> None:
        """A run has failed and is being shrunk; `done` follows."""

    def shrinking(self, seed: int, text: str) -> None:
        """Shrinking progress."""

    def done(self, outcome: Result) -> bool:
        """A seed is finished. Returns whether to go on."""


def run_batch(
    seeds: Iterable[int],
    search: Search[Any],
    listener: Listener,
    *,
    jobs: int = 1,
    twice: bool = False,
    shrink: bool = True,
    keep_log: bool = False,
) -> None:
    """Runs the seeds, `jobs` at a time (at least two with `twice`).

    `keep_log` keeps the logs of passing runs too. An interrupt ends the workers and propagates.
    """
    if jobs > 1 or twice:
        _Pool(deque(seeds), search, listener, max(jobs, 2 if twice else 1), twice, shrink, keep_log).run()
        return
    for seed in seeds:
        listener.started(seed)
        outcome = search.run(seed)
        if shrink and not outcome.ok:
            listener.found(outcome)
            outcome = _shrunk(search, outcome, listener)
        if outcome.ok and not keep_log:
            outcome.log.clear()
        if not listener.done(outcome):
            return


def _shrunk(search: Search[Result], outcome: Result, listener: Listener) -> Result:
    shrinker = search.shrinker(outcome, lambda text: listener.shrinking(outcome.seed, text))
    try:
        return shrinker.run()
    except KeyboardInterrupt:
        listener.done(shrinker.result())
        raise


# --- the parent's side ------------------------------------------------------------------------------------------------


class _Worker:
    """A worker process and its current seed."""

    program = "from property_tests.searches.batch import work; work()"

    def __init__(self, hash_seed: int | None) -> None:
        environment = {**os.environ, "PYTHONPATH": os.pathsep.join(each for each in sys.path if each)}
        if hash_seed is not None:
            environment["PYTHONHASHSEED"] = str(hash_seed)
        self.hash_seed = hash_seed
        self.seed: int | None = None
        self.first: Result | None = None
        """The result of the seed's first run, during its second."""
        self.pipe, theirs = Pipe()
        with theirs:  # In a process group of its own, which a terminal's Ctrl-C does not reach.
            self.process = subprocess.Popen(
                [sys.executable, "-P", "-c", self.program],
                env=environment,
                process_group=0,
                stdin=theirs.fileno(),
                stdout=subprocess.DEVNULL,
            )

    def ask(self, seed: int, search: Search[Any], shrink: bool, keep_log: bool, first: Result | None = None) -> None:
        self.seed = seed
        self.first = first
        with suppress(ConnectionError):  # detected when its output ends
            self.pipe.send((seed, search, shrink, keep_log))

    def end(self) -> None:
        self.process.kill()
        self.process.wait()
        self.pipe.close()


class _Pool:
    def __init__(
        self,
        seeds: deque[int],
        search: Search[Any],
        listener: Listener,
        jobs: int,
        twice: bool,
        shrink: bool,
        keep_log: bool,
    ) -> None:
        self._seeds = seeds
        self._search = search
        self._listener = listener
        self._twice = twice
        self._shrink = shrink
        self._keep_log = keep_log or twice
        self._jobs = min(jobs, max(2 if twice else 1, len(seeds)))
        self._again: list[tuple[Result, int | None]] = []
        """First runs, and the hash seeds under which they ran."""
        self._selector = selectors.DefaultSelector()
        self._workers: list[_Worker] = []

    def run(self) -> None:
        try:
            for number in range(self._jobs):
                self._start(number + 1 if self._twice else None)
            while any(worker.seed is not None for worker in self._workers):
                for key, _ in self._selector.select():
                    if not self._on_reply(key.data):
                        return
        finally:
            for worker in self._workers:
                worker.end()
            self._selector.close()

    def _start(self, hash_seed: int | None) -> None:
        worker = _Worker(hash_seed)
        self._workers.append(worker)
        self._selector.register(worker.pipe, selectors.EVENT_READ, worker)
        self._next(worker)

    def _next(self, worker: _Worker) -> None:
        """Gives an idle worker a run, if one suits it."""
        for place, (first, hash_seed) in enumerate(self._again):
            if hash_seed != worker.hash_seed:
                del self._again[place]
                worker.ask(first.seed, self._search, False, True, first)
                self._listener.started(first.seed)
                return
        if self._seeds:
            seed = self._seeds.popleft()
            worker.ask(seed, self._search, self._shrink, self._keep_log)
            self._listener.started(seed)

    def _on_reply(self, worker: _Worker) -> bool:
        """Handles a worker's reply. Returns whether to go on."""
        try:
            what, value = worker.pipe.recv()
        except EOFError, OSError:
            return self._died(worker)
        assert worker.seed is not None
        if what == "found":
            self._listener.found(value)
            return True
        if what == "shrinking":
            self._listener.shrinking(worker.seed, value)
            return True
        return self._finished(worker, value)

    def _finished(self, worker: _Worker, outcome: Result) -> bool:
        first = worker.first
        worker.seed = None
        worker.first = None
        go_on = True
        if self._twice and first is None and outcome.ok:
            self._again.append((outcome, worker.hash_seed))
        else:
            if first is not None:
                outcome = compared(first, outcome)
            go_on = self._listener.done(outcome)
        if go_on:
            for each in self._workers:
                if each.seed is None:
                    self._next(each)
        return go_on

    def _died(self, worker: _Worker) -> bool:
        self._selector.unregister(worker.pipe)
        self._workers.remove(worker)
        code = worker.process.wait()
        worker.end()
        seed = worker.seed
        if seed is None:
            return True
        outcome = self._search.crashed(seed, f"the process that ran the seed has ended with {ended_with(code)}")
        go_on = self._listener.done(outcome)
        if go_on and (self._seeds or self._again):
            self._start(worker.hash_seed)
        return go_on


# --- the worker's side ------------------------------------------------------------------------------------------------


class _ForwardingListener:
    """A worker's listener: forwards events to the parent."""

    def __init__(self, pipe: Connection) -> None:
        self._pipe = pipe

    def started(self, seed: int) -> None:
        """The parent already knows."""

    def found(self, outcome: Result) -> None:
        self._pipe.send(("found", outcome))

    def shrinking(self, seed: int, text: str) -> None:
        self._pipe.send(("shrinking", text))

    def done(self, outcome: Result) -> bool:
        self._pipe.send(("done", outcome))
        return True


def work() -> None:
    """A worker's main loop; returns at the end of its input."""
    parent = os.getppid()
    system.set_parent_death_signal(signal.SIGKILL)
    if os.getppid() != parent:
        return
    os.dup2(2, 1)  # the parent's stdout is for its report
    pipe = Connection(os.dup(0))
    redirect_hypothesis_cache()
    with suppress(EOFError, ConnectionError):  # the parent has closed its end
        while True:
            seed, search, shrink, keep_log = pipe.recv()
            run_batch([seed], search, _ForwardingListener(pipe), shrink=shrink, keep_log=keep_log)


def redirect_hypothesis_cache() -> None:
    """Keeps the hypothesis cache out of the working directory. Only for our own processes."""
    if "hypothesis" not in sys.modules:
        home = os.path.expanduser("~")  # stays "~" for an unknown user
        cache = os.environ.get("XDG_CACHE_HOME") or (default_root() if home == "~" else os.path.join(home, ".cache"))
        os.environ.setdefault("HYPOTHESIS_STORAGE_DIRECTORY", os.path.join(cache, "ftray", "hypothesis"))
