"""Histories: the operations of clients, with their times and results.

Role: pure. `Operation` is one call of one client, `History` holds all of them, and `Recorder` records one.

Rules
- All times are milliseconds on one clock; only their order affects a verdict. An operation precedes another if it
  completed *before* the other was invoked. Equal times count as concurrent.
- A `Recorder` never produces equal times: it keeps the order of its calls, and advances a time that is not later than
  the last by the smallest possible amount. Histories in virtual time, with many simultaneous events, thus keep their
  order.
- An operation without an answer (the client gave up, or died) has an unknown outcome: it may take effect at any time
  after its invocation, even after later calls of the same client, or never. One that *failed* is known to have had no
  effect.
- Values are None, bool, int, finite float, str, and tuples of these, so that they can be compared, hashed and written
  as JSON without loss. A list becomes a tuple. As everywhere in Python, 1, 1.0 and True are the same value.
"""

from __future__ import annotations

import json
import math
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

type Value = bool | int | float | str | tuple["Value", ...] | None
type ProcessId = int | str

_NEEDED = ("process", "invoked_ms", "completed_ms", "action")
_FIELDS = (*_NEEDED, "arguments", "result", "failed")


class HistoryError(ValueError):
    """A history is malformed and cannot be checked. Fix the code that records it."""


class UnsupportedValueError(HistoryError, TypeError):
    """An argument or result is of a type that histories do not hold. Record a name, a number or a hash of it."""


class MalformedOperationError(HistoryError):
    """An operation contradicts itself, as one that was completed before it was invoked."""


class OverlappingOperationsError(HistoryError):
    """A client had two operations open at once. Give each thread its own process name."""


class MalformedLineError(HistoryError):
    """A line of a history file is not an operation."""

    def __init__(self, line: int, reason: str, column: int = 0) -> None:
        super().__init__(f"line {line}{f', column {column}' if column else ''} of the history: {reason}")
        self.line = line
        """Counted from 1."""
        self.reason = reason
        self.column = column
        """The column of the error, counted from 1; 0 if the error concerns the whole line."""

    def __reduce__(self) -> tuple[type[MalformedLineError], tuple[int, str, int]]:
        return type(self), (self.line, self.reason, self.column)


class RecorderError(HistoryError):
    """The recorder was told of the end of an operation that is not open."""


def frozen(value: object) -> Value:
    """Converts a value to its immutable form. Raises UnsupportedValueError."""
    kind = type(value)
    if value is None or kind is bool or kind is int or kind is str:
        return value  # type: ignore[return-value]
    if kind is float:
        if not math.isfinite(value):  # type: ignore[arg-type]
            raise UnsupportedValueError(f"{value!r} can't be in a history: it can't be compared or written as JSON")
        return value  # type: ignore[return-value]
    if isinstance(value, (tuple, list)):
        return tuple([frozen(each) for each in value])
    hint = "record value.hex()" if isinstance(value, (bytes, bytearray)) else "record a name, a number or a hash of it"
    raise UnsupportedValueError(f"histories cannot hold {kind.__name__} ({_shortened(repr(value))}): {hint}")


def _shortened(text: str, length_max: int = 60) -> str:
    return text if len(text) <= length_max else text[: length_max - 1] + "…"


def _time(value: object, name: str) -> float:
    if isinstance(value, bool) or not isinstance(value, (int, float)) or not math.isfinite(value):
        raise MalformedOperationError(f"{name} is {_shortened(repr(value))}, and should be a number of milliseconds")
    return value


@dataclass(frozen=True, slots=True)
class Operation:
    """One call of one client. `action` and `arguments` are in the language of a model (`models`).

    `result` is the answer that the client got.

    Raises MalformedOperationError or UnsupportedValueError.
    """

    process: ProcessId
    """The client, which runs one operation at a time."""
    invoked_ms: float
    completed_ms: float | None
    """When the operation completed; None if its outcome is unknown."""
    action: str
    arguments: tuple[Value, ...] = ()
    result: Value = None
    failed: bool = False
    """Known to have had no effect."""

    def __post_init__(self) -> None:
        if isinstance(self.process, bool) or not isinstance(self.process, (int, str)):
            raise MalformedOperationError(f"process is {_shortened(repr(self.process))}, and should be a str or an int")
        if not isinstance(self.action, str) or not self.action:
            raise MalformedOperationError(f"action is {_shortened(repr(self.action))}, and should be a name")
        if not isinstance(self.arguments, (tuple, list)):
            raise MalformedOperationError(f"arguments are {_shortened(repr(self.arguments))}, and should be a tuple")
        if not isinstance(self.failed, bool):
            raise MalformedOperationError(f"failed is {_shortened(repr(self.failed))}, and should be a bool")
        object.__setattr__(self, "arguments", frozen(self.arguments))
        object.__setattr__(self, "result", frozen(self.result))
        invoked = _time(self.invoked_ms, "invoked_ms")
        if self.completed_ms is None:
            if self.failed:
                raise MalformedOperationError(f"{self.call} by {self.process} has failed, but completed_ms is None")
            if self.result is not None:
                raise MalformedOperationError(f"{self.call} by {self.process} has a result, but completed_ms is None")
        elif _time(self.completed_ms, "completed_ms") < invoked:
            raise MalformedOperationError(
                f"{self.call} by {self.process} was completed at {self.completed_ms} ms, before it was invoked at "
                f"{self.invoked_ms} ms: do all times come from one clock that never goes back?"
            )

    @property
    def unknown(self) -> bool:
        """Whether the operation's outcome is unknown."""
        return self.completed_ms is None

    @property
    def call(self) -> str:
        """The operation as it would be written in a program."""
        return f"{self.action}({', '.join(_shortened(repr(each)) for each in self.arguments)})"

    def __str__(self) -> str:
        if self.completed_ms is None:
            return f"{self.process}: {self.call} → ? [{clock(self.invoked_ms)} ms, no answer]"
        end = "failed" if self.failed else _shortened(repr(self.result))
        return f"{self.process}: {self.call} → {end} [{clock(self.invoked_ms)} to {clock(self.completed_ms)} ms]"


def clock(time_ms: float) -> str:
    """Formats a time to the microsecond."""
    return f"{time_ms:.3f}".rstrip("0").rstrip(".")


def counted(number: int, noun: str) -> str:
    """Formats a count: "1 key", "2 keys"."""
    return f"{number} {noun}" if number == 1 else f"{number} {noun}s"


class History:
    """The `operations`, in the order of their invocations. Immutable.

    Raises OverlappingOperationsError if a process invoked an operation before its previous one completed. Operations
    with an unknown outcome are exempt, because it is not known when the client gave up.
    """

    __slots__ = ("operations",)

    operations: tuple[Operation, ...]

    def __init__(self, operations: Iterable[Operation] = ()) -> None:
        # Sorting is stable: at equal times the order given stays.
        self.operations = tuple(sorted(operations, key=lambda each: each.invoked_ms))
        last: dict[ProcessId, Operation] = {}
        for operation in self.operations:
            if operation.completed_ms is None:
                continue
            before = last.get(operation.process)
            if before is not None and before.completed_ms is not None and before.completed_ms > operation.invoked_ms:
                raise OverlappingOperationsError(
                    f"process {operation.process!r} invoked {operation.call} at {clock(operation.invoked_ms)} ms, when "
                    f"its {before.call} was open until {clock(before.completed_ms)} ms: "
                    "give each thread or task that works in parallel a process name of its own"
                )
            last[operation.process] = operation

    def __iter__(self) -> Iterator[Operation]:
        return iter(self.operations)

    def __len__(self) -> int:
        return len(self.operations)

    def __eq__(self, other: object) -> bool:
        return self.operations == other.operations if isinstance(other, History) else NotImplemented

    def __hash__(self) -> int:
        return hash(self.operations)

    def __repr__(self) -> str:
        return f"<History of {counted(len(self), 'operation')} by {len({each.process for each in self})} processes>"

    def to_lines(self) -> Iterator[str]:
        """Encodes the history as JSON, one operation a line: `file.writelines(history.to_lines())`."""
        for each in self.operations:
            fields = {name: getattr(each, name) for name in _FIELDS if name != "failed" or each.failed}
            yield json.dumps(fields, separators=(",", ":")) + "\n"

    @classmethod
    def from_lines(cls, lines: Iterable[str]) -> History:
        """Reads what `to_lines` wrote: `History.from_lines(file)`. Empty lines are skipped.

        Raises MalformedLineError, with the place, or OverlappingOperationsError.
        """
        return cls(_operation(line, number) for number, line in _numbered(lines) if line.strip())


def merged(histories: Iterable[History]) -> History:
    """Merges histories that were recorded with the same clock. Equal times count as concurrent."""
    return History(each for history in histories for each in history)


def _numbered(lines: Iterable[str]) -> Iterator[tuple[int, str]]:
    """The lines with their numbers, without the byte-order mark that some programs begin a file with."""
    number = 0
    try:
        for number, line in enumerate(lines, 1):
            yield number, line.removeprefix("\ufeff") if number == 1 else line
    except UnicodeDecodeError as error:  # of the file that they come from
        reason = f"the file is not valid {error.encoding}: open the file with the encoding that it was saved in"
        raise MalformedLineError(number + 1, reason) from None


class _OddError(ValueError):
    """Input that the parser would accept, but that is not JSON or has a duplicate field."""

    def __init__(self, reason: str, text: str) -> None:
        super().__init__(reason)
        self.text = text
        """The start of the offending text."""


def _no_constant(text: str) -> object:
    raise _OddError(f"{text} is not JSON", text)


def _object(pairs: list[tuple[str, object]]) -> dict[str, object]:
    fields = dict(pairs)
    if len(fields) < len(pairs):
        names = [name for name, _ in pairs]
        twice = next(name for name in names if names.count(name) > 1)
        raise _OddError(f"the field {twice!r} appears twice", _quoted(twice))
    return fields


def _quoted(name: str) -> str:
    """A field name as it usually appears in JSON."""
    return json.dumps(name, ensure_ascii=False)


def _operation(line: str, number: int) -> Operation:
    try:
        fields = json.loads(line, parse_constant=_no_constant, object_pairs_hook=_object)
    except json.JSONDecodeError as error:
        raise MalformedLineError(number, f"not JSON ({error.msg})", error.colno) from None
    except _OddError as error:
        raise MalformedLineError(number, str(error), line.rfind(error.text) + 1) from None
    except (ValueError, RecursionError) as error:
        raise MalformedLineError(number, f"not JSON ({error})") from None
    if not isinstance(fields, dict):
        raise MalformedLineError(number, f"a JSON object is expected, not {_shortened(line.strip())}")
    unknown = sorted(fields.keys() - _FIELDS)
    if unknown:
        from difflib import get_close_matches

        near = get_close_matches(unknown[0].lower(), _FIELDS, 1)
        hint = f"; did you mean {near[0]!r}?" if near else "."
        reason = f"unknown field {unknown[0]!r}{hint} Choose from {', '.join(sorted(_FIELDS))}"
        raise MalformedLineError(number, reason, line.find(_quoted(unknown[0])) + 1)
    missing = [name for name in _NEEDED if name not in fields]
    if missing:
        raise MalformedLineError(number, f"the field {missing[0]!r} is missing")
    try:
        return Operation(**fields)
    except (HistoryError, RecursionError) as error:
        raise MalformedLineError(number, str(error)) from None


class Recorder:
    """Records a history while a program runs. The caller passes `now_ms` with each event.

    Call `invoke` before sending a request and `complete` after receiving the answer. The recorder is not thread-safe:
    hold a lock around each call to it, but not around the operation.
    """

    __slots__ = ("_busy", "_done", "_last_ms", "_next", "_open")

    def __init__(self) -> None:
        self._open: dict[int, Operation] = {}
        self._busy: dict[ProcessId, int] = {}
        self._done: list[Operation] = []
        self._next = 0
        self._last_ms = -math.inf

    def invoke(self, process: ProcessId, now_ms: float, action: str, *arguments: object) -> int:
        """A request is about to go out. Returns a ticket for its end.

        Raises MalformedOperationError, UnsupportedValueError, or OverlappingOperationsError if the process has an
        operation open (end it with `lose` when the client gives up).
        """
        values = frozen(arguments)
        assert isinstance(values, tuple)
        operation = Operation(process, self._at(now_ms), None, action, values)
        if process in self._busy:
            before = self._open[self._busy[process]]
            raise OverlappingOperationsError(
                f"process {process!r} invokes {operation.call} while its {before.call} is open: call lose() for the "
                "open one if the client has abandoned it, or give each thread a process name of its own"
            )
        self._last_ms = operation.invoked_ms
        self._next += 1
        self._open[self._next] = operation
        self._busy[process] = self._next
        return self._next

    def complete(self, ticket: int, now_ms: float, result: object = None) -> None:
        """The answer has come.

        `ticket` is what `invoke` returned, and `result` is the answer.

        Raises RecorderError, MalformedOperationError, UnsupportedValueError.
        """
        self._end(ticket, now_ms, frozen(result), False)

    def fail(self, ticket: int, now_ms: float) -> None:
        """Records that the operation has certainly had no effect, and will have none.

        Raises RecorderError, MalformedOperationError.
        """
        self._end(ticket, now_ms, None, True)

    def lose(self, ticket: int) -> None:
        """The client gave up or died, so the outcome is unknown. Raises RecorderError."""
        self._done.append(self._taken(ticket))

    def history(self) -> History:
        """The history so far, with open operations as lost. Recording can continue."""
        return History([*self._done, *self._open.values()])

    def _end(self, ticket: int, now_ms: float, result: Value, failed: bool) -> None:
        at_ms = self._at(now_ms)
        it = self._taken(ticket)
        self._last_ms = at_ms
        self._done.append(Operation(it.process, it.invoked_ms, at_ms, it.action, it.arguments, result, failed))

    def _taken(self, ticket: int) -> Operation:
        operation = self._open.pop(ticket, None)
        if operation is None:
            raise RecorderError(
                f"no operation with ticket {ticket!r} is open: each operation can be completed only once"
            )
        del self._busy[operation.process]
        return operation

    def _at(self, now_ms: float) -> float:
        now = _time(now_ms, "now_ms")
        return now if now > self._last_ms else math.nextafter(self._last_ms, math.inf)
