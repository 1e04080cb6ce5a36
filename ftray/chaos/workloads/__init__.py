"""The table of workloads: programs that run under faults and verify their own results.

Role: pure table. The workloads are in the top-level `chaos/workloads/`, which is on this package's search path; this
directory has their shared code. `program.py` runs each in a process of its own.
"""

from __future__ import annotations

from typing import NamedTuple

from ftray.chaos import SHIPPED

__path__.append(str(SHIPPED / "workloads"))


class WorkloadInfo(NamedTuple):
    """A shipped workload."""

    module: str
    about: str
    actors: bool = False
    """Whether it has actors, which can be hit."""
    tasks: bool = True
    """Whether it has tasks, so that workers can be hit in the middle of one."""
    sized: bool = False
    """Whether it supports `size_mb`."""
    recovers: bool = True
    """Whether it survives the death of its workers and nodes."""
    traced: bool = True
    """Whether its tasks write to the trace. If not, workers record their current task (`task_marks.py`)."""
    kinds: tuple[str, ...] | None = None
    """The fault kinds under which it can verify its results; None means all."""


SCRIPT = "script"
"""The workload name of a user's script."""

WORKLOADS: dict[str, WorkloadInfo] = {
    "tree": WorkloadInfo("ftray.chaos.workloads.tree", "tasks that call tasks, with a known sum"),
    "words": WorkloadInfo(
        "ftray.chaos.workloads.words", "map, shuffle and reduce over the source of the standard library", actors=True
    ),
    "shuffle": WorkloadInfo("ftray.chaos.workloads.shuffle", "an all-to-all shuffle of large objects"),
    "sort": WorkloadInfo("ftray.chaos.workloads.sort", "a sort of more data than one node holds", sized=True),
    "counter": WorkloadInfo(
        "ftray.chaos.workloads.counter", "clients that increment a counter actor; each call counts once", actors=True,
        tasks=False,
    ),
    "queue": WorkloadInfo(
        "ftray.chaos.workloads.queue", "clients that put values into a queue, and take them out", actors=True,
        tasks=False,
    ),
    "names": WorkloadInfo(
        "ftray.chaos.workloads.names", "clients that find an actor by its name, and use it as a table", actors=True,
        tasks=False,
    ),
    "durable": WorkloadInfo(
        "ftray.chaos.workloads.durable", "clients of a durable counter, register and queue; linearizable", actors=True,
        tasks=False,
    ),
    "stream": WorkloadInfo("ftray.chaos.workloads.stream", "streaming generators, read while they run"),
    "training": WorkloadInfo(
        "ftray.chaos.workloads.training", "a parameter server, and workers that compute gradients", actors=True
    ),
    "owners": WorkloadInfo("ftray.chaos.workloads.owners", "objects that an actor owns and others read", actors=True),
    "registry": WorkloadInfo(
        "ftray.chaos.workloads.registry", "clients that read and write keys of the control service; linearizable",
        tasks=False,
    ),
    "groups": WorkloadInfo("ftray.chaos.workloads.groups", "tasks and an actor in a placement group", actors=True),
    "mixed": WorkloadInfo(
        "ftray.chaos.workloads.mixed", "all of the above and random programs, in turn", actors=True, sized=True
    ),
    "random": WorkloadInfo(
        "ftray.chaos.workloads.random_programs", "random programs, judged by the faults that hit each", actors=True,
        traced=False, kinds=("kill", "freeze", "drain", "restart", "power"),
    ),
    "fragile": WorkloadInfo(
        "ftray.chaos.workloads.fragile", "actors, tasks and objects that cannot be recovered; any loss fails it",
        actors=True, recovers=False,
    ),
}  # fmt: skip
