"""What a node keeps of its workers' readings, and what its own samples add."""

from __future__ import annotations

from ftray.base.wire.messages import ReportUsage, TaskUsage
from ftray.raylet.admin import usage_ledger
from ftray.raylet.admin.usage_ledger import UsageLedger

ALL = frozenset()


def report(*tasks: TaskUsage, at_s: float = 10.0) -> ReportUsage:
    return ReportUsage(list(tasks), at_s, 5.0, 30, False)


def test_a_sample_counts_for_the_task_that_ran_then() -> None:
    ledger = UsageLedger()
    for at_s, size in ((1.0, 900), (3.0, 130), (4.0, 50), (6.0, 40)):
        ledger.worker(7).add_size(at_s, size)
    ledger.on_report(
        7, b"j", report(TaskUsage("f", b"1", 1.0, 10, 2.0, 5.0, 30), TaskUsage("f", b"2", 2.0, 20, 5, 7, 30))
    )
    assert ledger.tasks == {b"1": (1.0, 100), b"2": (2.0, 20)}
    assert ledger.functions(ALL) == {"f": (3.0, 100)}
    assert ledger.functions(frozenset([b"another job"])) == {}


def test_a_killed_task_is_charged_what_was_sampled_since_the_last_report() -> None:
    ledger = UsageLedger()
    ledger.worker(7).add_size(9.0, 5_000)
    ledger.on_report(7, b"j", report())
    ledger.worker(7).add_size(11.0, 530)
    ledger.worker(7).sampled_cpu_s = 8.0
    ledger.on_worker_gone(7, b"j", "hungry")
    assert ledger.functions(ALL) == {"hungry": (3.0, 500)}
    assert ledger.worker(7).unreported() == (0.0, 0)


def test_it_is_bounded_and_loses_no_time() -> None:
    ledger = UsageLedger()
    count = usage_ledger.TASKS_MAX + 5
    ledger.on_report(7, b"j", report(*(TaskUsage(f"f{n}", b"%d" % n, 1.0) for n in range(count))))
    for n in range(1_000):
        ledger.worker(7).add_size(20.0 + n, 5_000 - n)
    functions = ledger.functions(ALL)
    assert (len(functions), len(ledger.tasks)) == (usage_ledger.FUNCTIONS_MAX + 1, usage_ledger.TASKS_MAX)
    assert sum(used.cpu_time_s for used in functions.values()) == count
    assert len(ledger.worker(7).sizes) == usage_ledger.SIZES_MAX and ledger.worker(7).peak_bytes(0, 99) == 5_000
