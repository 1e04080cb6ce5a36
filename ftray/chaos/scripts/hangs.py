"""Describes a program that does not end: what it waits for, and the stacks of its processes.

Role: pure. Takes the nodes' answers to the queries `pending` and `stack`.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from ftray.base.origins import FTRAY_FOLDER, is_users_file

PROCESSES_MAX = 12
THREADS_MAX = 4
FRAMES_MAX = 8
CALLS_MAX = 5

Row = Mapping[str, Any]


def describe(pid: int, waited_s: float, pending: Sequence[Row], stacks: Sequence[Row]) -> list[str]:
    """Describes a program that hangs. `pending` and `stacks` have a row for each process of the cluster; `pid` is the
    driver's. The first line is the summary."""
    work = {row["pid"]: row["answer"] or {} for row in pending}
    lines = []
    where = ""
    rows = sorted(stacks, key=lambda row: (row["pid"] != pid, row["kind"] != "worker"))
    shown = [(row, list(_threads(row))) for row in rows]
    for row, threads in [each for each in shown if each[1] or each[0]["pid"] == pid or each[0]["dump"]][:PROCESSES_MAX]:
        lines += _process_lines(row, threads, work.get(row["pid"], {}))
        if row["pid"] == pid and threads and not where:
            _, frames = threads[0]
            where = f" at {next(each for each in frames if _is_users(each)).rpartition('/')[2]}"
    names = list(dict.fromkeys(call["name"] for call in work.get(pid, {}).get("rows", ())))
    waits = f"waits for {', '.join(names[:3])}" if names else "is still running"
    return [f"after {waited_s:.0f} s it {waits}{where}", *lines]


def _process_lines(row: Row, threads: Sequence[tuple[str, list[str]]], work: Row) -> list[str]:
    """Describes one process: what it waits for, its unfinished calls, and its stacks."""
    lines = [" ".join(filter(None, (row["kind"], row["running"], f"(process {row['pid']})")))]
    lines += [f"  waits in {each['call']} for {wait}" for each in work.get("blocked", ()) for wait in each["waits"]]
    lines += [f"  unfinished: {call['name']}, {call['waits']}" for call in work.get("rows", ())[:CALLS_MAX]]
    for name, frames in threads[:THREADS_MAX]:
        lines += [f"  {name}, innermost first:", *(f"    {frame}" for frame in frames[:FRAMES_MAX])]
    lines += [f"  {line}" for line in row["dump"].splitlines()[: FRAMES_MAX * 2]]
    return lines


def _threads(row: Row) -> Iterator[tuple[str, list[str]]]:
    """The threads and coroutines that are in the user's code, without ftray's frames."""
    for thread in (row["answer"] or {}).get("threads", ()):
        if any(map(_is_users, thread["frames"])):
            yield thread["thread"], [frame for frame in thread["frames"] if not frame.startswith((FTRAY_FOLDER, "<"))]


def _is_users(frame: str) -> bool:
    return is_users_file(frame) and not frame.startswith("<")
