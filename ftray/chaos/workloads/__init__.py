"""The table of workloads: programs that run under faults and verify their own results.

Role: a table. The workloads are in the top-level `chaos/workloads/`, which is on this package's search path.
`chaos/harness/program.py` runs each in a process of its own.
"""

from __future__ import annotations

from typing import NamedTuple

from ftray.chaos import SHIPPED

__path__.append(str(SHIPPED / "workloads"))


class WorkloadInfo(NamedTuple):
    """A shipped workload."""

    name: str
    about: str
    actors: bool = False
    """Whether the workload has actors, which can be hit."""
    tasks: bool = True
    """Whether the workload has tasks, so that workers can be hit in the middle of one."""
    sized: bool = False
    """Whether the workload supports `size_mb`."""
    recovers: bool = True
    """Whether the workload survives the death of its workers and nodes."""
    traced: bool = True
    """Whether the workload's tasks write to the trace. If not, workers record their current task (`task_marks.py`)."""
    kinds: tuple[str, ...] | None = None
    """The fault kinds under which the workload can verify its results; None means all."""
    stem: str = ""
    """The stem of the workload's file name, if it is not `name`."""
    submits: bool = False
    """Whether the workload submits jobs. The cluster then has one more node, without CPUs, for their drivers."""

    @property
    def module(self) -> str:
        return f"{__name__}.{self.stem or self.name}"


JOB_NODE_LABELS = {"ftray.io/chaos-jobs": "true"}
"""The labels of the node for the drivers of submitted jobs."""
SCRIPT = "script"
"""The workload name of a user's script."""

_INFOS = (
    WorkloadInfo("tree", "tasks that call tasks, with a known sum"),
    WorkloadInfo("words", "map, shuffle and reduce over the source of the standard library", actors=True),
    WorkloadInfo("shuffle", "an all-to-all shuffle of large objects"),
    WorkloadInfo("sort", "a sort of more data than one node holds", sized=True),
    WorkloadInfo("counter", "clients that increment a counter actor; each call counts once", actors=True, tasks=False),
    WorkloadInfo("queue", "clients that put values into a queue, and take them out", actors=True, tasks=False),
    WorkloadInfo("names", "clients that find an actor by its name, and use it as a table", actors=True, tasks=False),
    WorkloadInfo("durable", "clients of a durable counter, register and queue; linearizable", actors=True, tasks=False),
    WorkloadInfo("stream", "streaming generators, read while they run"),
    WorkloadInfo("training", "a parameter server, and workers that compute gradients", actors=True),
    WorkloadInfo("owners", "objects that an actor owns and others read", actors=True),
    WorkloadInfo("registry", "clients that read and write keys of the control service; linearizable", tasks=False),
    WorkloadInfo("groups", "tasks and an actor in a placement group", actors=True),
    WorkloadInfo("mixed", "all of the above and random programs, in turn", actors=True, sized=True),
    WorkloadInfo(
        "random",
        "random programs, judged by the faults that hit each",
        actors=True,
        traced=False,
        kinds=("kill", "freeze", "drain", "restart", "power"),
        stem="random_programs",
    ),
    WorkloadInfo(
        "spot",
        "iterative tasks, a durable actor, shared references, copied objects and saved progress",
        actors=True,
        kinds=("kill", "preempt", "drain", "restart"),
    ),
    WorkloadInfo(
        "job",
        "a submitted job with checkpointed tasks, progress and a durable total",
        actors=True,
        traced=False,
        kinds=("kill", "preempt", "drain", "restart"),
        submits=True,
    ),
    WorkloadInfo(
        "crawl",
        "a crawler whose tasks take URLs from a durable queue, against a local API",
        actors=True,
        traced=False,
        kinds=("kill", "preempt", "drain", "restart"),
    ),
    WorkloadInfo(
        "gang",
        "data-parallel training with PyTorch, whose gang is rebuilt after a loss",
        actors=True,
        tasks=False,
        traced=False,
        kinds=("kill", "freeze", "preempt", "drain", "restart"),
    ),
    WorkloadInfo(
        "fragile", "actors, tasks and objects that cannot be recovered; any loss fails it", actors=True, recovers=False
    ),
)
WORKLOADS = {info.name: info for info in _INFOS}
