"""The driver's side of evidence: takes workers' reports, adds them to commits, and tells the user what was reused.

Role: shell around `ledger.py` and `tally.py`, under the runtime's lock. Requests about files go on to the service.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from typing import Any

import msgspec

from ftray.base import system
from ftray.base.wire.reactor import Reactor
from ftray.features.checkpoints import formats
from ftray.features.checkpoints.footprints import records as footprints
from ftray.features.checkpoints.footprints.aftermath import Terms, aftermath_key
from ftray.features.checkpoints.footprints.aftermaths import Aftermaths
from ftray.features.checkpoints.formats import Record
from ftray.features.checkpoints.ledger import NOTHING, SIMULATED, Ledger
from ftray.features.checkpoints.run_recorder import RunRecorder
from ftray.features.checkpoints.service import CheckpointService, Reply
from ftray.features.checkpoints.tally import NO_KEY, NOT_STORED, REUSED, Tally, profile_key

log = logging.getLogger("ftray.checkpoints")

NOTICE_MS = 10_000.0
"""A job that still runs this long after a change has made a call run again says so, and not only at its end."""


class Bookkeeper:
    """`terms` gives those of this job, without an aftermath."""

    def __init__(
        self,
        reactor: Reactor,
        service: CheckpointService,
        records_run: bool,
        aftermaths: Aftermaths,
        terms: Callable[[], Terms],
    ) -> None:
        self.aftermaths = aftermaths
        self._terms = terms
        self._sleepers: dict[bytes, list[Reply] | None] = {}
        """By actor: the requests that wait until a call needs it; None once one has."""
        self._reactor = reactor
        self._service = service
        self._ledger = ledger = Ledger()
        self._tally = Tally()
        self.unmarked = self._tally.unmarked
        self.reused = self._tally.reused
        self.recorder = RunRecorder(service.store.directory) if records_run and system.owns_interpreter else None
        self._profiles: dict[str, bytes] = {}
        self._noticed = False
        self._said = ""
        self._notices: dict[str, Any] = {
            "report": ledger.on_report,
            "reused": ledger.on_reused,
            "call": ledger.on_call,
            "count": self.count,
            "caveat": self._tally.add_caveat,
            "used": lambda function, key, content: aftermaths.on_used(function, key, footprints.decode(content)),
            "wake": self._wake,
        }

    def request(self, operation: str, arguments: Sequence[Any], reply: Reply) -> None:
        if operation in self._notices:
            self._notices[operation](*arguments)
            reply(b"")
        elif operation == "record_use":
            if self.recorder is not None:
                self.recorder.add(*arguments)
            reply(b"")
        elif operation == "profile":
            if self.recorder is not None and self._service.store.relies_on_listing():
                self.recorder.start()  # The profile's lookup reads the logs, which no prune may change afterwards.
            self._find_profile(arguments[0], reply)
        elif operation == "terms":
            self._find_terms(arguments[0], reply)
        elif operation == "compare_aftermath":
            self._service.submit(lambda: msgspec.msgpack.encode(self.aftermaths.compare(*arguments)), reply)
        elif operation == "sleep":
            if self._service.store.was_empty() or (sleepers := self._sleepers.setdefault(arguments[0], [])) is None:
                reply(b"")
            else:
                sleepers.append(reply)
        elif operation == "commit_result":
            function, key, content, source = arguments
            self.commit(function, key, formats.decode_record(content), source, reply)
        elif operation == "commit_basis":
            self._commit_basis(arguments[0], arguments[1], reply)
        else:
            self._service.request(operation, arguments, reply)

    def _find_profile(self, function: str, reply: Reply) -> None:
        """Replies with the function's profile from when the job began: None if it had no checkpoints, and empty if it
        had no profile."""

        def found(content: bytes | None) -> None:
            reply(self._profiles.setdefault(function, content or b""))

        if not self._service.store.had_logs(function):
            reply(None)
        elif function in self._profiles:
            reply(self._profiles[function])
        else:
            self._service.request("lookup", (function, profile_key(function)), found)

    def _find_terms(self, function: str, reply: Reply) -> None:
        terms = self._terms()
        if self._service.store.had_logs(function) and system.owns_interpreter:
            read = self.aftermaths.read
            self._service.submit(lambda: msgspec.msgpack.encode(Terms(terms.job, terms.trusts, read(function))), reply)
        else:
            reply(msgspec.msgpack.encode(terms))

    def _wake(self, actor_id: bytes) -> None:
        sleepers, self._sleepers[actor_id] = self._sleepers.get(actor_id), None
        for reply in sleepers or ():
            reply(b"")

    def commit(self, function: str, key: bytes, record: Record, source: bytes, reply: Reply) -> None:
        if (footprint := footprints.decode(record.footprint)).files:
            if doubt := self.aftermaths.why_rewritten(footprint):
                record.footprint = footprints.encode(msgspec.structs.replace(footprint, doubt=doubt))
            for name, aftermath in self.aftermaths.on_run(function, key, footprint):
                self._commit_all(name, [(aftermath_key(name), aftermath)], lambda result: None)
        record.evidence, bases = self._basis_of(function, source)
        self._commit_all(function, [*bases, (key, record)], reply)

    def store_aftermaths(self, is_finished: bool) -> None:
        """Call it without the lock, when the job ends."""
        for caveat in self.aftermaths.lost_lines():
            self._tally.add_caveat(*caveat)
        for function, record in self.aftermaths.close(is_finished) if system.owns_interpreter else ():
            with self._reactor.lock:
                self._commit_all(function, [(aftermath_key(function), record)], lambda result: None)

    def _commit_basis(self, function: str, source: bytes, reply: Reply) -> None:
        """Answers with the basis of what the source has done so far, once its records are durable."""
        basis, records = self._basis_of(function, source)
        if records:
            self._commit_all(function, records, lambda result: reply(basis))
        else:
            reply(basis)

    def _basis_of(self, function: str, source: bytes) -> tuple[bytes, list[tuple[bytes, Record]]]:
        if not source or not system.owns_interpreter:
            return NOTHING if system.owns_interpreter else SIMULATED, []
        basis, records, doubt = self._ledger.basis_of(function, source)
        if doubt:
            self._service.store.warn(function, "doubt", f"{function} will run again in a later run: {doubt}")
        return basis, records

    def _commit_all(self, function: str, records: list[tuple[bytes, Record]], reply: Reply) -> None:
        for each in records[:-1]:
            self._service.request("commit", (function, *each), lambda result: None)
        self._service.request("commit", (function, *records[-1]), reply)

    def count(self, function: str, outcome: str, earlier: bool) -> None:
        self._tally.add(function, outcome, earlier)
        if outcome != REUSED and not self._noticed and outcome not in (NOT_STORED, NO_KEY):
            self._noticed = True
            self._reactor.call_later(NOTICE_MS, lambda: self.summarize("so far, "))

    def summarize(self, prefix: str = "") -> None:
        if (summary := self._tally.summary()) != self._said:
            self._said = summary
            log.warning("%sftray %s", prefix, summary)
