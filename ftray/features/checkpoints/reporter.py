"""Reports to the driver what this process has used for its tasks, or for its actor.

Role: shell; methods block, and are not called under the lock. `ledger.py` says when reports are due. While nothing new
is loaded or noted, a task costs two comparisons.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import AbstractContextManager
from types import FunctionType
from typing import Any, NamedTuple

import msgspec

from ftray.base import system
from ftray.features.checkpoints.evidence import Evidence, Surroundings, Uses, gather, package_digest
from ftray.features.checkpoints.fingerprint import Fingerprinter
from ftray.features.checkpoints.outline import IMPORT
from ftray.features.checkpoints.reach import Reached
from ftray.features.checkpoints.requests import Address, Requests
from ftray.features.checkpoints.watching import Watcher
from ftray.owner.shell.runtime.state import Runtime
from ftray.runtime_env import decode

Fact = tuple[str, bytes]
REPORT_TIMEOUT_S = 5.0
"""How long an actor waits for the answer to a report, since it may outlive its job's driver. The report is delivered
even after the timeout."""
SHORT_REPORT_TIMEOUT_S = 0.01
"""The timeout after a report has gone unanswered."""


class Source(NamedTuple):
    """See `ledger.py`."""

    name: bytes
    site: bytes
    driver: Address


class _Account:
    def __init__(self, source: Source) -> None:
        self.source = source
        self.uses = Uses()
        self.changes = -1
        """The watcher's count of changes at the last report."""
        self.reported: bytes | None = None
        self.reached: Reached | None = None
        """As of the last report, once somebody has asked."""
        self.uses_state = False
        """Other tasks set globals or variables that it reads, so each of them may outdate the report."""


class Reporter:
    """`other` gives the fact about a named actor or the setup hook, as they are now. Files that are used while
    `unwatched` count for no call. `on_arrived` is as for `Watcher`."""

    def __init__(
        self,
        runtime: Runtime,
        requests: Requests,
        other: Callable[[tuple[str, ...]], Fact],
        unwatched: Callable[[], AbstractContextManager[None]],
        on_arrived: Callable[[FunctionType], None],
    ) -> None:
        self._unwatched = unwatched
        self._runtime = runtime
        self._requests = requests
        self._other = other
        self._lock = system.RLock()
        package_digest.cache_clear()  # of an earlier session in this process
        self._timeout_s: float | None = None
        self._pid = system.getpid()
        self.watcher = Watcher(runtime.is_driver, self._report_actor, on_arrived)
        self._accounts: dict[bytes, _Account] = {}
        self._variables: object = None
        self._last: _Account | None = None
        self._actor: Source
        self.facts: dict[tuple[str, ...], Fact] = {}
        """About the named actors, as they were when this process found them."""
        self.descriptions: dict[bytes, tuple[bytes, bytes]] = {}
        """The source and hash of each named actor, by its id."""
        self.running: Source | None = None
        """The actor's, or that of the running task if it reports."""

    def open(self, source: Source, code: Any, substitute: Callable[[Any], Any]) -> None:
        """Begins the account of a function or class that has just arrived."""
        hasher = Fingerprinter(substitute, follows=False)
        with self._unwatched():
            hasher.digest(code)
        with self._lock:
            account = self._accounts.setdefault(source.name, _Account(source))
            for reference, called in hasher.roots.items():
                account.uses.roots[reference] = called and account.uses.roots.get(reference, True)
            account.uses.words |= hasher.names | hasher.strings
            account.changes = -1

    def open_actor(self, source: Source, kind: type, substitute: Callable[[Any], Any]) -> None:
        """An actor's methods have no common end, so it reports as soon as it has done something new."""

        self._timeout_s = REPORT_TIMEOUT_S
        self.running = self._actor = source
        self.open(source, kind, substitute)
        self._report_actor()
        self.watcher.notifies = True

    def _report_actor(self) -> None:
        if system.getpid() == self._pid and not self._runtime.closed and not self._runtime.inside():
            self.report(self._actor)

    def forget_task(self) -> None:
        """Drops the notes that belong only to a task that nobody asks about."""
        self._last = None
        if self.watcher.pending and not self.watcher.shared:
            self.watcher.pending.clear()

    def report(self, source: Source) -> None:
        """Tells the driver what the source has used here, unless it knows."""
        watcher = self.watcher
        account = self._accounts[source.name]
        if account.uses_state and self._last is not account:
            account.changes = -1
        self._last = account
        if watcher.armed:
            watcher.disarm()
        if watcher.shared and self._variables != (variables := dict(os.environ)):
            self._variables = variables
            watcher.changes += 1
        if watcher.pending or account.changes != watcher.changes:
            with self._lock:
                while watcher.pending:
                    if (note := watcher.pending.pop()) not in account.uses.notes:
                        account.uses.notes.add(note)
                        account.changes = -1
                if account.changes != (changes := watcher.changes):
                    self._send(account)
                    account.changes = changes

    def reached(self, source: Source) -> Reached | None:
        """The globals and the user's modules that the source can use, as last reported."""
        account = self._accounts[source.name]
        if account.reached is None and (reach := account.uses.reach) is not None:
            names = account.uses.words.union(target.name for target in reach.targets) - {""}
            account.reached = Reached(
                names, {statement.module for statement in reach.counted if statement.kind != IMPORT}
            )
        return account.reached

    def _send(self, account: _Account) -> None:
        try:
            with self._unwatched():
                evidence = gather(self.watcher, account.uses, self.surroundings(present=False))
            account.reached = None
            account.uses_state = bool(evidence.state or evidence.assigned)
            content = b"" if evidence == Evidence() else msgspec.msgpack.encode(evidence)
        except Exception as error:
            evidence = Evidence(doubt=f"its worker could not tell what it has used ({type(error).__name__}: {error!a})")
            content = msgspec.msgpack.encode(evidence)
        if content != account.reported:
            name, site, driver = account.source
            arguments = name, self._runtime.worker_id, site, content, evidence.doubt
            answer = self._requests.ask(driver, "report", *arguments, timeout_s=self._timeout_s)
            if self._timeout_s is not None:
                self._timeout_s = SHORT_REPORT_TIMEOUT_S if answer is None else REPORT_TIMEOUT_S
            account.reported = content

    def surroundings(self, present: bool) -> Surroundings:
        """A worker's variables count as it has received them: what its code sets follows from that code."""
        environment = decode(self._runtime.environment)
        variables = dict(os.environ) if self.watcher.shared else self.watcher.variables
        hook = "" if self.watcher.shared else environment.get("worker_process_setup_hook", "")

        def other(subject: tuple[str, ...]) -> Fact:
            return self._other(subject) if present or subject not in self.facts else self.facts[subject]

        return Surroundings(variables, environment.env_vars(), hook, other)
