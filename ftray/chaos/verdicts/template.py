"""Learns from several undisturbed runs which parts of a text are always the same, and compares another run with those.

Role: pure. Lines are grouped by shape (`lines.py`) into tables, and each column of a table is judged on its own, so a
wrong total is found beside a timing. Lines whose shape varies get a second chance with each word as a value.

Rules
- A column is compared if it has the same values in all undisturbed runs, and is not labelled as a timing.
- Floats may differ in their last digits, because sums depend on the order of their terms.
- Each death adds a process. Numbers of workers, and lines or items for each of them, are not compared.
- Another order alone is never a difference, since any retry changes the order of completion. It is reported apart.

Rejected: masking all that looks like an id or a number (checksums and totals are results); a line diff (one timing
would hide its whole line).
"""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import islice

from ftray.chaos.verdicts.lines import (
    HOLE,
    Row,
    counts_processes,
    is_about_processes,
    is_key,
    is_timing,
    number_of,
    pattern_of,
    row_of,
    words_of,
)

ROUNDING = 1e-9
"""The relative error that is always allowed in a float with many decimals."""
SPREAD_MAX = 1e-5
"""Floats that differ by less than this fraction vary only in their last digits."""
SPREAD_MARGIN = 30
"""How many times more than in the undisturbed runs such floats may vary."""
JOINED_MAX = 32
"""Up to this many columns, all combinations that stay together are found."""
NAMED_SHAPES_MAX = 100
MIXED_ROWS_MAX = 8
"""A table this short may hold unrelated values, such as a bare total and a bare timing."""

_LONG_FLOAT = re.compile(r"-?\d+\.\d{6,}(?:e[-+]?\d+)?|-?\d(?:\.\d+)?e-\d+")
_SEPARATORS = re.compile(r"[\s,]+")

Table = list[Row]


@dataclass(slots=True)
class Mismatch:
    """How a text differs from the undisturbed runs."""

    missing: list[str] = field(default_factory=list)
    unexpected: list[str] = field(default_factory=list)
    reordered: bool = False
    """Whether the text's order differs, although that of the undisturbed runs did not."""

    def __bool__(self) -> bool:
        return bool(self.missing or self.unexpected)


class _Rules:
    """What must hold for the lines of one shape. `tables` has them for each undisturbed run, equally many."""

    def __init__(self, tables: Sequence[Table], duration_s: float) -> None:
        self.rows = tables[0]
        self.exact: list[int] = []
        self.near: dict[int, tuple[float, float]] = {}
        """Columns of floats, with their relative and absolute tolerance."""
        self.timings: list[int] = []
        self.counted: list[int] = []
        """Numbers of processes."""
        self.varying: list[int] = []
        self._classify_columns(tables, duration_s)
        self.joined = self._joined(tables)
        """Sets of columns whose values stay together in their rows."""
        self.pooled = [column for column in self.varying if not any("." in row.values[column] for row in self.rows)]
        """Columns between which the same values move."""
        if any(self._pool(table) != self._pool(self.rows) for table in tables[1:]):
            self.pooled = []
        self.varying = sorted(set(self.varying) - set(self.pooled))
        self.cells = list(self._constant_cells(tables))
        """Integers that are always there, in a column of varying floats."""

    def _classify_columns(self, tables: Sequence[Table], duration_s: float) -> None:
        """Puts each column into one of `exact`, `near`, `timings`, `counted` and `varying`."""
        around = self.rows[0].shape.split(HOLE)
        about_processes = is_about_processes(self.rows[0].shape)
        for column in range(len(around) - 1):
            runs = [[row.values[column] for row in table] for table in tables]
            same = all(sorted(run) == sorted(runs[0]) for run in runs[1:])
            if all(is_timing(around[column], value, around[column + 1], duration_s) for value in set(runs[0])):
                self.timings.append(column)
            elif counts_processes(around[column], runs[0][0], around[column + 1]):
                self.counted.append(column)
            elif (
                self.varying[-1:] == [column - 1]
                and is_key(around[column - 1], around[column])
                and about_processes
                and runs[0][0].isdecimal()
            ):  # a count for each process, which is the same only as long as none dies
                self.varying.append(column)
            elif tolerance := _tolerance(runs, same):
                self.near[column] = tolerance
            else:
                (self.exact if same else self.varying).append(column)

    def _constant_cells(self, tables: Sequence[Table]) -> Iterator[tuple[int, Row]]:
        if not 1 < len(self.rows) <= MIXED_ROWS_MAX:
            return
        for column in self.varying:
            if not any("." in row.values[column] for row in self.rows):
                continue
            for index, row in enumerate(self.rows):
                value = row.values[column]
                if "." not in value and all(table[index].values[column] == value for table in tables):
                    yield column, row

    @property
    def compares_values(self) -> bool:
        return bool(self.joined or self.pooled or self.cells)

    @property
    def lists_processes(self) -> bool:
        """Whether all that these lines show is which processes there were."""
        return (
            bool(self.varying or self.timings) and not self.compares_values and is_about_processes(self.rows[0].shape)
        )

    def _joined(self, tables: Sequence[Table]) -> list[list[int]]:
        def stay(columns: list[int]) -> bool:
            return not any(self._differing(columns, table) for table in tables[1:])

        stable = [*self.exact, *self.near]
        if not stable or stay(stable):
            return [stable] if stable else []
        groups: list[list[int]] = []
        for column in stable:
            homes = [group for group in groups if len(stable) <= JOINED_MAX and stay([*group, column])]
            for group in homes:
                group.append(column)
            if not homes:
                groups.append([column])
        return groups

    def _pool(self, table: Table) -> Counter[str]:
        return Counter(row.values[column] for row in table for column in self.pooled)

    def _differing(self, columns: Sequence[int], table: Table) -> Mismatch:
        """Pairs the rows with the expected ones by these columns, and returns those that are left over."""
        exact = [column for column in columns if column not in self.near]
        near = [column for column in columns if column in self.near]
        sides: dict[tuple[str, ...], tuple[Table, Table]] = {}
        for side, rows in enumerate((self.rows, table)):
            for row in rows:
                sides.setdefault(tuple(row.values[column] for column in exact), ([], []))[side].append(row)

        def floats(row: Row) -> list[float]:
            return [math.inf if (n := number_of(row.values[column])) is None else n for column in near]

        found = Mismatch()
        for wanted, got in sides.values():
            if near:
                wanted.sort(key=floats)
                got.sort(key=floats)
            left = right = 0
            while left < len(wanted) and right < len(got):
                one = floats(wanted[left])
                other = floats(got[right])
                if all(
                    math.isclose(a, b, rel_tol=self.near[column][0], abs_tol=self.near[column][1])
                    for column, a, b in zip(near, one, other, strict=True)
                ):
                    left = left + 1
                    right = right + 1
                elif one < other:
                    found.missing.append(wanted[left].line)
                    left += 1
                else:
                    found.unexpected.append(got[right].line)
                    right += 1
            found.missing += [row.line for row in wanted[left:]]
            found.unexpected += [row.line for row in got[right:]]
        return found

    def compare(self, table: Table) -> Mismatch:
        for columns in self.joined or [[]]:
            if found := self._differing(columns, table):
                counters = [column for column in columns if _counts(self.rows, column) and _counts(table, column)]
                if counters and not self._differing([each for each in columns if each != counters[0]], table):
                    return Mismatch(reordered=True)  # such as "3 of 8 done: b.csv"
                return found
        wanted = self._pool(self.rows)
        got = self._pool(table)
        if wanted != got:
            return Mismatch(self._having(self.rows, wanted - got), self._having(table, got - wanted))
        for column, row in self.cells:
            if all(other.values[column] != row.values[column] for other in table):
                return Mismatch([row.line], [table[self.rows.index(row)].line])
        return Mismatch()

    def _having(self, table: Table, values: Counter[str]) -> list[str]:
        return [row.line for row in table if any(row.values[column] in values for column in self.pooled)]


def _counts(table: Table, column: int) -> bool:
    """Whether a column numbers the lines."""
    values = [row.values[column] for row in table]
    return len(values) > 1 and any(values == [str(n + first) for n in range(len(values))] for first in (0, 1))


def _tolerance(runs: Sequence[Sequence[str]], same: bool) -> tuple[float, float] | None:
    """The relative and absolute tolerance of a column of floats that vary at most in their last digits, or else
    None."""
    if same and not any(_LONG_FLOAT.fullmatch(value) for value in runs[0]):
        return None
    numbers = [[number for value in run if (number := number_of(value)) is not None] for run in runs]
    if any(len(each) != len(runs[0]) for each in numbers) or not any("." in value for run in runs for value in run):
        return None
    spread = 0.0
    for alike in zip(*map(sorted, numbers), strict=True):
        low = min(alike)
        high = max(alike)
        if not high - low < 0.005:  # a cent, or the reading of a clock
            return None
        if high - low > ROUNDING**1.5:
            spread = max(spread, (high - low) / max(abs(low), abs(high)))
    return (max(ROUNDING, spread * SPREAD_MARGIN), ROUNDING**1.5 * SPREAD_MARGIN) if spread < SPREAD_MAX else None


def tables_of(rows: Iterable[Row]) -> dict[str, Table]:
    tables: dict[str, Table] = {}
    for row in rows:
        tables.setdefault(row.shape, []).append(row)
    return tables


class Template:
    """What the texts of undisturbed runs have in common. `duration_s` is that of the longest run."""

    def __init__(self, texts: Sequence[Sequence[str]], duration_s: float) -> None:
        self._levels: list[dict[str, _Rules]] = []
        """The rules by shape: first with words as part of the shape, then with words as values."""
        self._repeated: set[str] = set()
        """Shapes that are in all runs, but not equally often."""
        rest = [[line for line in text if line.strip()] for text in texts]
        for words in (False, True):
            rest = self._add_level(rest, words, duration_s)
        self._open = any(self._is_strange(line) for text in rest for line in text)
        """Whether lines come and go, so that a new one means nothing."""
        self.varying = next((text[:1] for text in rest if text), [])
        """An example of each kind of line with something that varies anyway, other than timings."""
        self.timings: list[str] = []
        self.processes: list[str] = []
        self._per_process: set[frozenset[str]] = set()
        every = [rules for level in self._levels for rules in level.values()]
        for rules in every:
            self._add_examples(rules)
        constant = sum(len(rules.rows) for rules in every if not rules.rows[0].values)
        valued = sum(len(rules.rows) for rules in every if rules.compares_values)
        self.has_values = bool(valued)
        self.compared = valued + constant if valued or not self.varying else 0
        """How many lines are compared. Headings alone do not count while values beside them vary."""
        self._named = list(self._shapes_with_names())
        """The shapes with random names."""
        self._usual_order = self._common_order(texts)

    def _add_level(self, texts: Sequence[Sequence[str]], words: bool, duration_s: float) -> list[list[str]]:
        """Learns the rules of the shapes that are equally frequent in all runs. Returns each run's other lines."""
        runs = [tables_of(row_of(line, words) for line in text) for text in texts]
        rules = {
            shape: _Rules([run[shape] for run in runs], duration_s)
            for shape, table in runs[0].items()
            if all(len(run.get(shape, ())) == len(table) for run in runs)
        }
        self._levels.append(rules)
        self._repeated |= {shape for shape in runs[0] if shape not in rules and all(shape in run for run in runs)}
        return [[row.line for shape in run if shape not in rules for row in run[shape]] for run in runs]

    def _add_examples(self, rules: _Rules) -> None:
        """Records a shape's first line as an example of each kind of value in it that is not compared."""
        row = rules.rows[0]
        if rules.varying:
            self.varying.append(_masked(row, rules.varying))
        if rules.timings:
            self.timings.append(_masked(row, rules.timings))
        if rules.counted:
            self.processes.append(_masked(row, rules.counted))
        if rules.lists_processes:
            self._per_process.add(words_of(row.line))

    def _shapes_with_names(self) -> Iterator[tuple[re.Pattern[str], _Rules]]:
        varying = ((shape, rules) for shape, rules in self._levels[0].items() if rules.varying)
        for shape, rules in islice(varying, NAMED_SHAPES_MAX):
            values = rules.rows[0].values
            if len(values) <= JOINED_MAX:
                if names := [column for column in rules.varying if number_of(values[column]) is None]:
                    yield pattern_of(shape, names), rules

    def _common_order(self, texts: Sequence[Sequence[str]]) -> list[object] | None:
        """The order of the lines, if it is the same in all undisturbed runs."""
        orders = [self._order(self._assigned(text)[0]) for text in texts]
        return orders[0] if all(order == orders[0] for order in orders) else None

    @property
    def order_varies(self) -> bool:
        return self._usual_order is None

    def _is_strange(self, line: str) -> bool:
        return all(row_of(line, words).shape not in self._repeated for words in (False, True))

    def _assigned(self, lines: Iterable[str]) -> tuple[list[tuple[_Rules, Row]], list[str]]:
        """The lines that have rules, and the others."""
        known = []
        others = []
        for line in lines:
            for words, level in enumerate(self._levels):
                if level and (row := row_of(line, bool(words))).shape in level:
                    known.append((level[row.shape], row))
                    break
            else:
                text = " ".join(line.split())
                for pattern, rules in self._named:
                    if found := pattern.fullmatch(text):
                        known.append((rules, Row(rules.rows[0].shape, found.groups(), line)))
                        break
                else:
                    others += [line] if text else []
        return known, others

    @staticmethod
    def _order(known: Sequence[tuple[_Rules, Row]]) -> list[object]:
        return [
            (row.shape, row.order, [row.values[column] for column in (*rules.exact, *rules.pooled)])
            for rules, row in known
            if not rules.lists_processes
        ]

    def compare(self, text: Sequence[str]) -> Mismatch:
        known, others = self._assigned(text)
        tables: dict[_Rules, Table] = {rules: [] for level in self._levels for rules in level.values()}
        for rules, row in known:
            tables[rules].append(row)
        found = Mismatch(reordered=self._usual_order not in (None, self._order(known)))
        for rules, table in tables.items():
            part = rules.compare(table)
            found.missing += part.missing
            found.unexpected += part.unexpected
            found.reordered |= part.reordered and not self.order_varies
        if not self._open:
            found.unexpected += [line for line in others if self._is_strange(line)]
        if self._per_process:
            found.missing, found.unexpected = (
                [line for line in lines if words_of(line) not in self._per_process]
                for lines in (found.missing, found.unexpected)
            )
        if (
            found
            and len(found.missing) == len(found.unexpected)
            and all(map(_permuted, found.missing, found.unexpected))
        ):
            return Mismatch(reordered=True)
        return found


def _permuted(one: str, other: str) -> bool:
    """Whether two lines differ only in the order of a series of numbers, or of words."""
    first = _SEPARATORS.split(one)
    second = _SEPARATORS.split(other)
    if sorted(first) != sorted(second):
        return False
    moved = [index for index, word in enumerate(first) if word != second[index]]
    return bool(moved) and len({row_of(word).shape.isalpha() for word in first[moved[0] : moved[-1] + 1]}) == 1


def _masked(row: Row, columns: Sequence[int]) -> str:
    """A line with a star for each value of these columns."""
    hidden = set(columns)
    around = row.shape.split(HOLE)
    values = ["*" if column in hidden else value for column, value in enumerate(row.values)]
    return "".join(text + value for text, value in zip(around, [*values, ""], strict=True))
