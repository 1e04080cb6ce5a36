"""Reports of unread errors are bounded, and count every failure."""

from __future__ import annotations

import re

from ftray.chaos.verdicts.observation import log_of
from ftray.owner.references.table import Entry
from ftray.owner.tasks.unread_errors import KINDS_MAX, MESSAGES_MAX, Failure, Reports, UnreadErrors


def test_many_different_failures_give_few_lines_that_count_them_all() -> None:
    reports = Reports()
    shown = [text for n in range(10_000) if (text := reports.add(f"f{n % 500}", "OSError", f"row {n}", "traceback"))]
    counts = reports.take_counts()
    assert len(shown) == KINDS_MAX * MESSAGES_MAX and len(counts) == KINDS_MAX + 1
    assert len(shown) + sum(map(int, re.findall(r"repeated (\d+)", "".join(counts)))) == 10_000
    assert reports.take_counts() == []


def test_a_failure_is_reported_once_when_none_of_its_objects_survives() -> None:
    reported: list[Failure] = []
    unread = UnreadErrors(reported.append)
    entries = [Entry(), Entry()]
    unread.hold(Failure("f", b""), entries)
    unread.report_held(lambda entry: entry is entries[1])
    assert not reported
    unread.report_held(lambda entry: False)
    for entry in entries:
        unread.on_freed(entry)
    assert len(reported) == 1 and not unread.held


def test_verdicts_do_not_take_a_workers_report_for_output() -> None:
    report = "2027-01-01 10:00:00,123 ftray.worker ERROR " + Reports().add("f", "OSError", "", "Traceback\n\nOSError")
    found = log_of(f"(f pid=7) {line}\n".encode() for line in report.splitlines())
    assert not found.lines and not found.printed
