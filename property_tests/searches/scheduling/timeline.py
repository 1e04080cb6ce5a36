"""Describes a record for people: one moment of it, or all of it.

Role: pure.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from property_tests.searches.scheduling.record import NEVER, Level, Record, Request, seconds


def counted(requests: Iterable[Request]) -> str:
    counts = Counter(request.work.function for request in requests)
    return ", ".join(f"{count} {function}" for function, count in counts.items()) or "nothing"


def moment(record: Record, time_ms: float) -> str:
    """What each node ran at that time, and how full it was."""
    levels = {level.node: level for level in record.levels if level.time_ms <= time_ms}
    lines = []
    for node, cpus in record.cpus.items():
        running = [
            request
            for request, attempt in record.attempts()
            if attempt.node == node and any(span.covers(time_ms) for span in attempt.busy_spans())
        ]
        memory = f"; {_level(record, levels[node])}" if node in levels else ""
        state = "was lost" if record.lost_nodes.get(node, NEVER) <= time_ms else f"ran {counted(running)}{memory}"
        lines.append(f"  At {seconds(time_ms)}, {node} ({cpus} CPUs) {state}.")
    lines += [f"  {name} was stuck." for name, span in record.stuck.items() if span.covers(time_ms)]
    return "\n".join(lines)


def timeline(record: Record) -> list[str]:
    """A line for each attempt, fault and change of memory, in the order of time."""
    events = [(time_ms, f"{node} is lost") for node, time_ms in record.lost_nodes.items()]
    events += [(span.start_ms, f"{name} is stuck until {seconds(span.end_ms)}") for name, span in record.stuck.items()]
    shown: dict[str, str] = {}
    for level in record.levels:
        if (text := _level(record, level)) != shown.get(level.node):
            shown[level.node] = text
            events.append((level.time_ms, f"{level.node}: {text}"))
    for request in record.requests:
        work = request.work
        what = f"{request.kind} {request} of {request.owner} ({work.cpus} CPUs, priority {work.priority})"
        times = f"submitted {seconds(request.submitted_ms)}, ready {seconds(record.ready_ms(request))}"
        if not request.attempts:
            events.append((record.end_ms, f"{what} has not started: {times}"))
        for attempt in request.attempts:
            end = f"{'killed' if attempt.lost_ms == attempt.end_ms < NEVER else 'ends'} {seconds(attempt.end_ms)}"
            events.append((attempt.start_ms, f"{attempt.node} starts {what}: {times}, {end}"))
    events.append((record.end_ms, f"the run ends; {record.spilled_bytes:,} bytes were spilled"))
    return [f"{seconds(time_ms):>10}  {text}" for time_ms, text in sorted(events, key=lambda event: event[0])]


def _level(record: Record, level: Level) -> str:
    store = level.store_bytes / record.store_bytes
    heap = level.heap_bytes / record.heap_bytes
    return f"store {store:.0%}, memory {heap:.0%}, {level.blocked_workers} blocked workers"
