"""Decides whether the bases of stored results still hold.

Role: shell, in the owner. Each basis is checked once for a function, in a thread; calls that need it wait meanwhile.
Whatever goes wrong with a check, the calls run.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import partial

import msgspec

from ftray.base import system
from ftray.base.wire.threads import NoThreadError, start_thread
from ftray.features.checkpoints import formats
from ftray.features.checkpoints.handoff import Handoff
from ftray.features.checkpoints.ledger import NOTHING, SIMULATED, Basis, Site
from ftray.features.checkpoints.reporter import Source
from ftray.features.checkpoints.requests import Requests

Probe = Callable[[Site, list[bytes]], list[str]]
"""For each report, why it does not hold at the site; empty if it does. Blocks."""


class Verdicts:
    """`known` has, by basis, why it does not hold; empty if it does. `passes_on`: the owner is a task, whose own
    result may depend on the stored ones."""

    def __init__(
        self, function: str, source: Source, passes_on: bool, requests: Requests, handoff: Handoff, probe: Probe
    ) -> None:
        self._function = function
        self._source = source
        self._site = msgspec.msgpack.decode(source.site, type=Site)
        self._passes_on = passes_on
        self._requests = requests
        self._handoff = handoff
        self._probe = probe
        self.known = obvious_verdicts()
        self._variables: object = None
        self._of_reports: dict[tuple[bytes, Site | None], str] = {}
        self._waiting: dict[bytes, list[Callable[[], None]]] = {}

    def request(self, basis: bytes, done: Callable[[], None]) -> None:
        """Calls `done` once `known` has the basis. Under the lock."""
        idle = not self._waiting
        self._waiting.setdefault(basis, []).append(done)
        if idle:
            self._start()

    def _start(self) -> None:
        bases = list(self._waiting)
        try:
            start_thread("ftray-evidence", lambda: self._handoff.post(partial(self._finish, self._check_all(bases))))
        except NoThreadError as error:
            self._handoff.post_locked(partial(self._finish, dict.fromkeys(bases, not_checked(error))))

    def _finish(self, verdicts: dict[bytes, str]) -> None:
        self.known.update(verdicts)
        callbacks = [done for basis in verdicts for done in self._waiting.pop(basis)]
        if self._waiting:
            self._start()
        for done in callbacks:
            done()

    def check_here(self, basis: bytes) -> str:
        """Blocks. In local mode the program may change its variables between calls. Not under the lock."""
        if self._variables != (variables := dict(os.environ)):
            self._variables, self._of_reports, self.known = variables, {}, obvious_verdicts()
        if basis not in self.known:
            self.known.update(self._check_all([basis]))
        return self.known[basis]

    def _check_all(self, bases: list[bytes]) -> dict[bytes, str]:
        verdicts = {}
        for key in bases:
            try:
                verdicts[key] = self._check(msgspec.msgpack.decode(self._read(key), type=Basis))
            except Exception as error:
                verdicts[key] = not_checked(error)
        return verdicts

    def _check(self, basis: Basis) -> str:
        for site in dict.fromkeys(site for _, site in basis):
            reports = [report for report, at in basis if at == site]
            if new := [report for report in reports if (report, site) not in self._of_reports]:
                answers = self._probe(site or self._site, list(map(self._read, new)))
                self._of_reports.update(((report, site), why) for report, why in zip(new, answers, strict=True))
            if why := next(filter(None, (self._of_reports[report, site] for report in reports)), ""):
                return why
        for report, at in basis if self._passes_on else ():
            name, own_site, driver = self._source
            arguments = name, own_site, msgspec.msgpack.encode(at) if at else b"", self._read(report)
            self._requests.ask(driver, "reused", *arguments)
        return ""

    def _read(self, key: bytes) -> bytes:
        content = self._requests.ask(self._source.driver, "lookup", self._function, key)
        values = [] if content is None else formats.decode_record(content).values
        if len(values) != 1 or not isinstance(values[0], bytes):
            raise LookupError("its record is missing")
        return values[0]


def obvious_verdicts() -> dict[bytes, str]:
    """A result without evidence was stored by an earlier release."""
    return {b"": "", NOTHING: "", SIMULATED: "its result is from a simulation" if system.owns_interpreter else ""}


def not_checked(error: Exception) -> str:
    lines = str(error).strip().splitlines() or [type(error).__name__]
    return f"the evidence of its result could not be checked ({lines[-1][:200]})"
