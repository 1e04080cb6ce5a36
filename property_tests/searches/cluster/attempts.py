"""Whether the owner of a task still counts on one of its attempts, which the attempt itself cannot know.

Role: reads production state, and changes none of it.
"""

from __future__ import annotations

from collections.abc import Callable

from chaos.programs.records import Standing
from ftray.owner.tasks.records import TaskRecord
from ftray.sim.kernel.processes import Machine
from property_tests.searches.cluster.layout import ScenarioCluster


class Reruns:
    """A reconstruction ends without its attempt's knowledge if the node with the earlier result comes back."""

    def __init__(self, cluster: ScenarioCluster) -> None:
        self._cluster = cluster
        self._seen: dict[bytes, list[tuple[dict[bytes, TaskRecord], TaskRecord]]] = {}
        """The reruns of each task, each with its owner's unfinished tasks."""

    def has_ended(self, task_id: bytes) -> bool:
        """Whether a rerun of the task that was under way at the previous call has ended."""
        before = self._seen.get(task_id, [])
        tables = (core.submitter.table.by_id for _, core in self._cluster.cores())
        self._seen[task_id] = [(x, x[task_id]) for x in tables if task_id in x and x[task_id].rerun]
        return any(unfinished.get(task_id) is not task for unfinished, task in before)


def standing(
    cluster: ScenarioCluster,
    task_id: bytes,
    attempt: int,
    worker_id: bytes,
    may_be_declared_dead: Callable[[Machine], bool],
) -> Standing:
    """Whether an attempt still counts for its owner. That is unknown without an owner, and with one that a successor
    may have replaced."""
    cores = [(process, core) for process, core in cluster.cores() if not core.runtime.closed]
    for process, core in cores:
        task = core.submitter.table.by_id.get(task_id)
        runtime = core.runtime
        if task is None or may_be_declared_dead(process.machine) or core.peers.absent:
            continue
        if any(
            x.runtime.worker_id == runtime.worker_id and x.runtime.generation > runtime.generation for _, x in cores
        ):
            continue
        race = core.runtime.state.backups.races.get(task_id)
        running = {each.attempt: lease for lease, each in race.running.items()} if race is not None else {}
        if attempt in running and running[attempt].worker_id == worker_id:
            return "counts" if attempt == max(running) else "overtaken"
        leases = core.submitter.dispatcher.leases.values()
        if task.attempt == attempt and any(x.worker_id == worker_id and task_id in x.inflight for x in leases):
            return "counts"
        return "given up" if task.attempt > attempt else "unknown"
    return "unknown"
