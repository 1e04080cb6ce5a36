"""Finds the differences in a restarted driver's output that show a wrong result.

Role: pure. A correct program that resumes may leave out or change what it had printed before it was killed, and may
tell of its resumption. It must still print the rest as an undisturbed run does.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence

from ftray.chaos.verdicts.lines import HOLE, is_about_recovery, row_of, words_of
from ftray.chaos.verdicts.template import Mismatch, Template, tables_of

_REUSE_WORD = re.compile(r"(?<![a-z])(?:reus|skip|cached|already|restor|checkpoint|this (?:run|time))", re.IGNORECASE)
_COUNTER = re.compile(f"{HOLE} ?(?:/|of) ?{HOLE}")
"""Matches the shape of a line such as "3 of 8 done"."""
NOTICES_MAX = 100


def unexplained(template: Template, killed: Sequence[str], resumed: Sequence[str]) -> Mismatch:
    """The mismatch of the restarted driver's lines, without what resuming explains. `killed` are the lines of the
    driver before it."""
    found = template.compare(resumed)
    usual = tables_of(map(row_of, template.compare([]).missing))
    tables = tables_of(map(row_of, resumed))
    begun = set(map(_shape, killed))
    unfinished = set(map(_shape, template.compare(killed).missing))
    changed = set(map(_shape, found.unexpected))
    # The driver may die between a step and its line of progress, and then skip that step, or count from one again.
    shortened = {
        shape
        for shape in begun & usual.keys()
        if len(tables.get(shape, ())) < len(usual[shape]) and (shape not in changed or _COUNTER.search(shape))
    }
    never_printed = Counter(found.missing) & Counter(template.compare([*killed, *resumed]).missing)
    lost = [line for line in never_printed.elements() if _shape(line) not in shortened]
    # A running total that is too high passes through the right value, but does not end with it.
    unexpected = set(found.unexpected)
    for shape in sorted((begun & unfinished & changed & usual.keys()) - shortened - set(map(_shape, lost))):
        if tables[shape][-1].line in unexpected:
            lost.append(usual[shape][-1].line)
    notices = [line for line in found.unexpected if _is_about_resuming(line)][:NOTICES_MAX]
    lost = [line for line in lost if _shape(line) in changed or not _is_about_resuming(line)]
    lost = [line for line in lost if not any(_replaces(notice, line) for notice in notices)]
    longer = {shape for shape in usual if len(tables.get(shape, ())) > len(usual[shape])}
    wrong = longer.union(map(_shape, lost))
    others = [line for line in found.unexpected if _shape(line) in wrong]
    return Mismatch(lost, others or found.unexpected[::-1][: len(lost)])


def _shape(line: str) -> str:
    return row_of(line).shape


def _is_about_resuming(text: str) -> bool:
    return is_about_recovery(text) or _REUSE_WORD.search(text) is not None


def _replaces(notice: str, usual: str) -> bool:
    """Whether a line has changed because it counts or mentions the work that was reused."""
    new = row_of(notice)
    old = row_of(usual)
    if new.shape != old.shape:
        return bool(words_of(usual) & words_of(notice)) and set(old.values) <= set(new.values)
    around = new.shape.split(HOLE)
    changed = (index for index, value in enumerate(new.values) if value != old.values[index])
    return any(_is_about_resuming(_label(around[index], around[index + 1])) for index in changed)


def _label(before: str, after: str) -> str:
    """The words that say what a value is: those next to it, within its clause."""
    return f"{re.split(r'[,;(]', before)[-1]} {re.split(r'[,;(]|[a-z_]+[=:]', after)[0]}"
