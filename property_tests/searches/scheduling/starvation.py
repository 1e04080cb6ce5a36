"""Checks that nobody starves: large requests start in time, and busy jobs get equal shares.

Role: pure.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator

from property_tests.searches.scheduling import tolerances
from property_tests.searches.scheduling.record import Record, Request, Wait, seconds
from property_tests.searches.scheduling.timeline import counted, moment

SHARE_WINDOW_TASKS = 4
"""Shares are judged only over a time in which a CPU runs at least this many tasks."""


def starved_requests(record: Record) -> Iterator[str]:
    """A large task, an actor or a group starts once the tasks have ended that ran when its turn came.

    Its turn comes when it is ready, and the other large requests and the higher priorities before it have started.
    """
    waits = list(record.waits())
    handover_ms = tolerances.handover_ms(record)
    for wait in (each for each in waits if _is_large(each.request)):
        turn_ms = max([wait.ready_ms, *(other.start_ms for other in waits if _goes_before(other, wait))])
        reserved_ms = turn_ms + tolerances.RESERVE_MS + handover_ms
        holders = [(request, attempt) for request, attempt in record.attempts() if request.work.cpus]
        ends_ms = [x.end_ms for request, x in holders if x.start_ms <= reserved_ms and request is not wait.request]
        due_ms = max([reserved_ms, *ends_ms])
        if wait.start_ms > due_ms + handover_ms:
            passed = counted(request for request, attempt in holders if reserved_ms < attempt.start_ms < wait.start_ms)
            yield (
                f"starvation: {wait} for {wait.request.work.cpus} CPUs; the tasks that ran when it asked had ended at "
                f"{seconds(due_ms)}, and {passed} started before it\n{moment(record, due_ms + handover_ms)}"
            )
            return


def _is_large(request: Request) -> bool:
    return request.kind != "task" or request.work.cpus > 1


def _goes_before(other: Wait, wait: Wait) -> bool:
    has_precedence = _is_large(other.request) or other.request.work.priority > wait.request.work.priority
    return has_precedence and other.start_ms < wait.start_ms


def unfair_shares(record: Record) -> Iterator[str]:
    """Checks that, while all jobs have a backlog, each gets its share of each node, rounded down to whole CPUs.

    It is for programs whose jobs submit all their tasks at once.
    """
    by_job: dict[str, list[Wait]] = defaultdict(list)
    for wait in record.waits():
        by_job[wait.request.job].append(wait)
    longest_ms = max(request.work.duration_ms for request in record.requests)
    turn_ms = tolerances.RESERVE_MS + tolerances.handover_ms(record) + longest_ms
    # A nested job needs one turn for its parents, and one for their children.
    from_ms = max(min(wait.ready_ms for wait in waits) for waits in by_job.values()) + 2 * turn_ms
    until_ms = min(max(wait.start_ms for wait in waits) for waits in by_job.values()) - longest_ms
    if until_ms - from_ms < SHARE_WINDOW_TASKS * longest_ms:
        return
    used = dict.fromkeys(by_job, 0.0)
    for request, attempt in record.attempts():
        for span in attempt.busy_spans():
            overlap_ms = max(0.0, min(span.end_ms, until_ms) - max(span.start_ms, from_ms))
            used[request.job] += request.work.cpus * overlap_ms / (until_ms - from_ms)
    share = sum(cpus // len(by_job) for cpus in record.cpus.values())
    poorest = min(used, key=used.__getitem__)
    if used[poorest] < tolerances.FAIR_SHARE_MIN * share:
        others = ", ".join(f"{job} had {cpus:.2f}" for job, cpus in used.items() if job != poorest)
        yield (
            f"unfair share: from {seconds(from_ms)} to {seconds(until_ms)}, job {poorest} had {used[poorest]:.2f} CPUs "
            f"of its {share}, while {others}\n{moment(record, (from_ms + until_ms) / 2)}"
        )
