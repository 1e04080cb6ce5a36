"""Finds the failures that nobody reads, and words their reports.

Role: pure. A `Failure` is held by each object through which it can be read: the results of the task, and those of the
tasks that fail because they depend on it. It is reported when the last of them is freed, unless one was read.

Rules: a failure is reported at most once. It takes memory only while an object holds it, and `Reports` is bounded.

Rejected: reporting a held error after some time (the program may read it later).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

import msgspec

from ftray.owner.references.types import Entry

KINDS_MAX = 50
"""A kind is a function and a type of exception. Failures of further kinds are counted together."""
MESSAGES_MAX = 5
"""The number of different messages of one kind that are shown before the rest are only counted."""
HEADING = "Unhandled error"
GUTTER = "    │ "
"""Starts each line of a report but the first, which tells its traceback from the program's own."""
ADVICE = "Read the result with ftray.get, or set FTRAY_REPORT_UNREAD_ERRORS=0 to turn these reports off."


class Failure(msgspec.Struct, gc=False, eq=False):
    """The error of one task, actor call or constructor. `error` is an exception or a packed one."""

    name: str
    error: object
    is_handled: bool = False
    """The error was read, intended or reported. Any thread may set this."""
    holders: int = 0


class UnreadErrors:
    """The failures that objects hold. `report` receives each that nobody can read any more."""

    def __init__(self, report: Callable[[Failure], None]) -> None:
        self._report = report
        self.held: dict[Entry, Failure] = {}

    def hold(self, failure: Failure, entries: Iterable[Entry]) -> None:
        """Makes these objects holders of the failure, or reports it if it has none."""
        for entry in entries:
            if entry not in self.held:
                self.held[entry] = failure
                failure.holders += 1
        if not failure.holders:
            self._give_up(failure)

    def on_read(self, entry: Entry) -> None:
        """The object's error has reached a reader. Needs no lock."""
        if (failure := self.held.get(entry)) is not None:
            failure.is_handled = True

    def on_freed(self, entry: Entry) -> None:
        if (failure := self.held.pop(entry, None)) is not None:
            failure.holders -= 1
            if not failure.holders:
                self._give_up(failure)

    def report_held(self, survives: Callable[[Entry], bool]) -> None:
        """Reports the failures that are still unread at the end, except those with an object that `survives`."""
        readable = {failure for entry, failure in self.held.items() if survives(entry)}
        for failure in list(self.held.values()):
            if failure not in readable:
                self._give_up(failure)

    def _give_up(self, failure: Failure) -> None:
        if not failure.is_handled:
            failure.is_handled = True
            self._report(failure)


class _Kind(msgspec.Struct):
    subject: str
    shown: set[str] = set()
    total: int = 0
    repeats: int = 0
    """The failures that no report has mentioned yet."""
    latest: str = ""


class Reports:
    """Words the first failures of each kind, and counts the repeats."""

    def __init__(self) -> None:
        self._kinds: dict[tuple[str, str], _Kind] = {}
        self._others = _Kind("other functions")

    def add(self, name: str, type_name: str, message: str, details: str) -> str:
        """Returns the failure's report, or '' if it is left to `take_counts`. `message` is one line."""
        kind = self._kinds.get((name, type_name), self._others)
        if kind is self._others and len(self._kinds) < KINDS_MAX:
            kind = self._kinds[name, type_name] = _Kind(name)
        kind.total += 1
        error = f"{type_name}: {message}" if message else type_name
        if kind is self._others or error in kind.shown or len(kind.shown) == MESSAGES_MAX:
            kind.repeats += 1
            kind.latest = f"{error} (in {name})" if kind is self._others else error
            return ""
        kind.shown.add(error)
        heading = f"{HEADING} in {name}, whose result was never read:"
        if kind.total > 1:
            return f"{heading} {error}"
        return f"\n{GUTTER}".join([heading, *details.splitlines(), ADVICE])

    def take_counts(self) -> list[str]:
        """One line for each kind that was repeated since the last call."""
        lines = []
        for kind in (*self._kinds.values(), self._others):
            if kind.repeats:
                times = "once" if kind.repeats == 1 else f"{kind.repeats} times"
                lines.append(f"{HEADING} in {kind.subject} repeated {times} ({kind.total} in all), last: {kind.latest}")
                kind.repeats = 0
        return lines
