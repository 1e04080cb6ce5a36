"""Compares one output or file with its versions in the undisturbed runs, and says what could not be compared.

Role: pure. Equal digests settle the matter at no cost. Otherwise text goes to `template.py`, and binary data and the
middle of a long text are compared by checksum, if that is the same in all undisturbed runs.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from functools import cached_property
from zlib import crc32

import msgspec

from ftray.chaos.verdicts.lines import is_about_recovery, number_of, row_of, words_of
from ftray.chaos.verdicts.observation import Content
from ftray.chaos.verdicts.resumed_output import unexplained
from ftray.chaos.verdicts.template import Mismatch, Template, tables_of

SHOWN_LINES = 6
SHOWN_CHARS = 160
QUOTED_CHARS = 60
RARE_MAX = 20


class Difference(msgspec.Struct, frozen=True):
    """How an output or a file differs."""

    text: str
    """A phrase that follows the name of the output: "has '12' instead of '30'"."""
    details: list[str] = []
    growth: int = 0
    """The direction of the change: 1 if the output has more lines or larger numbers, -1 if fewer or smaller, else 0."""


class Expectation:
    """What is expected of an output or a file, given its `versions` in the undisturbed runs."""

    def __init__(self, versions: Sequence[Content], duration_s: float) -> None:
        self._versions = versions
        self._first = versions[0]
        self._duration_s = duration_s
        self._binary = any(version.binary for version in versions)
        self._known: dict[str, tuple[Difference | None, bool]] = {each.digest: (None, False) for each in versions}

    def _same(self, field: str) -> bool:
        return len({getattr(version, field) for version in self._versions}) == 1

    @cached_property
    def _template(self) -> Template:
        return Template(list({version.digest: version.lines for version in self._versions}.values()), self._duration_s)

    @property
    def _by_checksum(self) -> bool:
        """Whether the text is too long to keep, and always has the same lines."""
        return bool(self._first.omitted) and self._same("checksum")

    @property
    def compared(self) -> str:
        """How much of the text is compared; empty if nothing is."""
        if self._binary:
            return f"{self._first.size_bytes:,} bytes" if self._same("digest") else ""
        count = len(self._first.lines) if self._by_checksum else self._template.compared
        count += self._first.omitted if self._by_checksum or self._same("omitted_checksum") else 0
        return f"{count:,} line{'s' if count > 1 else ''}" if count else ""

    @property
    def has_values(self) -> bool:
        """Whether more is compared than fixed text, such as "done"."""
        return bool(self.compared) and (self._binary or bool(self._first.omitted) or self._template.has_values)

    @property
    def is_stable(self) -> bool:
        """Whether the whole text is compared, except perhaps its order."""
        return self._same("digest") or (not self._binary and self._same("checksum"))

    @property
    def unchecked(self) -> list[str]:
        """The parts that are not compared, each to follow "not checked:"."""
        if self._binary:
            return [] if self._same("digest") else ["binary data that differs between undisturbed runs"]
        order = ["the order, which varies without faults"]
        if self._by_checksum:
            return [] if self._same("digest") else order
        template = self._template
        parts = [f"what varies without faults, as in {_quoted(line)}" for line in template.varying[:3]]
        parts += [f"timings, as in {_quoted(line)}" for line in template.timings[:1]]
        parts += [f"numbers of processes, as in {_quoted(line)}" for line in template.processes[:1]]
        if not self._same("omitted_checksum"):
            parts.append(f"{self._first.omitted:,} lines in the middle, some of which vary without faults")
        return parts + (order if template.order_varies else [])

    def compare(self, content: Content) -> tuple[Difference | None, bool]:
        """The difference if there is one, and whether the order is unusual."""
        if content.digest not in self._known:
            self._known[content.digest] = self._compare(content)
        return self._known[content.digest]

    def _compare(self, content: Content) -> tuple[Difference | None, bool]:
        first = self._first
        if self._binary or content.binary:
            return self._compare_bytes(content), False
        if self._same("checksum") and content.checksum == first.checksum:
            return None, self._same("digest")
        count, usual = (len(each.lines) + each.omitted for each in (content, first))
        if first.omitted and count != usual and self._same("omitted"):
            return Difference(f"has {count:,} lines instead of {usual:,}", [], 1 if count > usual else -1), False
        if self._by_checksum and not self._same("digest"):
            return Difference(f"has other lines among its {count:,}"), False
        found = self._template.compare(content.lines)
        moved = found or content.omitted_checksum != first.omitted_checksum
        if first.omitted and moved and self._is_reordered(content):
            return None, not self._template.order_varies
        if found:
            return _shown(found, first), False
        if self._same("omitted_checksum") and content.omitted_checksum != first.omitted_checksum:
            return Difference(f"differs somewhere in the middle of its {count:,} lines"), False
        return None, found.reordered

    def _compare_bytes(self, content: Content) -> Difference | None:
        """Describes binary content that is new, unless the bytes also vary between undisturbed runs."""
        if self._binary and not self._same("digest"):
            return None
        expected = f"- {self._first.size_bytes:,} bytes, SHA-256 {self._first.digest[:16]}"
        actual = f"+ {content.size_bytes:,} bytes, SHA-256 {content.digest[:16]}"
        return Difference("has other bytes", [expected, actual])

    def _is_reordered(self, content: Content) -> bool:
        """Whether lines of a long text have only moved between its middle and its ends. Its rare lines, such as a
        timing, are compared on their own."""
        versions = [*self._versions, content]
        rare = [_rare(version.lines) for version in versions]
        others = {each.checksum - sum(crc32(line.encode()) for line in lines) for each, lines in zip(versions, rare)}
        return len(others) == 1 and not Template(rare[:-1], self._duration_s).compare(rare[-1])

    @property
    def is_whole(self) -> bool:
        """Whether the content is a text of which all lines are kept."""
        return not self._binary and not any(version.omitted for version in self._versions)

    def compare_log(self, content: Content) -> tuple[Difference | None, str]:
        """A log must keep its lines, but may gain some, and may tell of the recovery. Returns the difference, and a
        description of such a tolerated change."""
        if content.digest in self._known or not self.is_whole:
            return None, ""
        if content.binary or content.omitted:
            return None, "is too long to compare"
        found = self._template.compare(content.lines)
        told = {words_of(line) for line in found.unexpected if is_about_recovery(line)}
        lost = [
            line
            for line in found.missing
            if not is_about_recovery(line) and not any(words_of(line) <= words for words in told)
        ]
        if lost:
            shapes = {row_of(line).shape for line in lost}
            others = sorted(found.unexpected, key=lambda line: row_of(line).shape not in shapes)
            return _shown(Mismatch(lost, others[: len(lost)]), self._first), ""
        return None, _shown(found, self._first).text if found else ""

    def compare_resumed(self, killed: Content, content: Content, is_log: bool) -> tuple[Difference | None, str]:
        """Compares what a restarted driver wrote, given what the `killed` one did. Returns the difference, and a
        description of a change that resuming explains."""
        if is_log and (not self.is_whole or content.binary or content.omitted):
            return self.compare_log(content)
        difference = self.compare(content)[0]
        if difference is None or self._binary or content.binary or not self._template.compare(content.lines):
            return difference, ""
        found = unexplained(self._template, killed.lines, content.lines)
        if found.missing or (found.unexpected and not is_log):
            return _shown(found, self._first), ""
        return None, difference.text

    @cached_property
    def printed(self) -> set[str]:
        """The lines of tasks and actors, of those shapes that always have the same lines and no timings."""
        runs = [set(version.printed) for version in self._versions]
        always = set.intersection(*runs)
        varying = {row_of(line).shape for line in set.union(*runs) - always}
        return {
            row.line
            for shape, table in tables_of(map(row_of, sorted(always))).items()
            if shape not in varying
            and not is_about_recovery(shape)
            and not Template([[table[0].line]], self._duration_s).timings
            for row in table
        }

    def compare_printed(self, content: Content) -> Difference | None:
        """Finds lines of tasks and actors whose values were replaced. Repeated, added and lost lines are normal."""
        missing = sorted(self.printed - set(content.printed))
        new = sorted(set(content.printed) - self.printed)
        shapes = {row_of(line).shape for line in missing} & {row_of(line).shape for line in new}
        missing, new = ([line for line in lines if row_of(line).shape in shapes] for lines in (missing, new))
        return _shown(Mismatch(missing, new), self._first) if shapes else None


def _rare(lines: Sequence[str]) -> list[str]:
    shapes = [row_of(line).shape for line in lines]
    counts = Counter(shapes)
    return [line for line, shape in zip(lines, shapes, strict=True) if counts[shape] <= RARE_MAX]


def _shown(found: Mismatch, usual: Content) -> Difference:
    missing = found.missing
    unexpected = found.unexpected
    pairs = [_around_change(one, other, SHOWN_CHARS) for one, other in zip(missing[:SHOWN_LINES], unexpected)]
    details = ["- without faults, + with them"]
    for side, (sign, lines) in enumerate((("-", missing), ("+", unexpected))):
        shown = [pair[side] for pair in pairs] + [
            _cut(line, 0, SHOWN_CHARS) for line in lines[len(pairs) : SHOWN_LINES]
        ]
        details += [f"{sign} {line}" for line in shown]
        if len(lines) > SHOWN_LINES:
            details.append(f"{sign} and {len(lines) - SHOWN_LINES:,} more")
    if missing and unexpected:
        wanted, got = _around_change(missing[0], unexpected[0], QUOTED_CHARS)
        text = f"has {_quoted(got)} instead of {_quoted(wanted)}"
    elif missing:
        text = f"lacks {_quoted(missing[0])}"
    else:
        text = f"{'repeats' if unexpected[0] in usual.lines else 'has the extra line'} {_quoted(unexpected[0])}"
    more = max(len(missing), len(unexpected)) - 1
    return Difference(
        text + (f", and {more:,} more line{'s differ' if more > 1 else ' differs'}" if more > 0 else ""),
        details,
        _growth(found),
    )


def _growth(found: Mismatch) -> int:
    before, after = (
        (len(lines), sum(number_of(value) or 0 for line in lines[:SHOWN_LINES] for value in row_of(line).values))
        for lines in (found.missing, found.unexpected)
    )
    return (after > before) - (after < before)


def _around_change(one: str, other: str, chars: int) -> tuple[str, str]:
    at = next((index for index, (a, b) in enumerate(zip(one, other)) if a != b), min(len(one), len(other)))
    begin = 0 if max(len(one), len(other)) <= chars else max(0, at - chars // 2)
    return _cut(one, begin, chars), _cut(other, begin, chars)


def _cut(line: str, begin: int, chars: int) -> str:
    return ("…" if begin > 0 else "") + line[begin : begin + chars] + ("…" if len(line) > begin + chars else "")


def _quoted(line: str) -> str:
    return f'"{_cut(line.strip(), 0, QUOTED_CHARS + 2)}"'
