"""Tells a program that ends which of its tasks and actor calls have not finished.

Role: shell, in a driver, or in a client's proxy, whose log records reach the client.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Collection, Iterable

from ftray.base.wire.messages import TasksLeft
from ftray.features.core import Core

log = logging.getLogger("ftray.worker")

NAMES_MAX = 3


def describe(counts: Counter[str]) -> str:
    names = [name for name, _ in counts.most_common(NAMES_MAX)] + ["..."] * (len(counts) > NAMES_MAX)
    return f"{counts.total():,} unfinished task{'s' if counts.total() > 1 else ''} ({', '.join(names)})"


def warn_client(core: Core, internal_names: Collection[str]) -> None:
    """Not under the lock."""
    with core.runtime.lock:
        left = core.tasks_left()
    warn_of_unfinished(left, internal_names, cluster_ends=False)


def warn_of_unfinished(left: Iterable[TasksLeft], internal_names: Collection[str], cluster_ends: bool) -> None:
    """Logs one line, unless no work is lost."""
    counts = Counter[str]()
    for tasks in left:
        if tasks.origin not in internal_names and (cluster_ends or not tasks.outlive_job):
            counts[tasks.name] += tasks.count
    if counts:
        log.warning(
            "the program ends with %s, whose work is lost: first wait for them with ftray.get or ftray.wait, or "
            "cancel them with ftray.cancel_all()",
            describe(counts),
        )
