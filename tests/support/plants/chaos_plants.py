"""Defects that tests plant into real clusters, to see that the chaos harness catches them: hooks of `NodeSpec`.

Each is a function that patches production code, in a node before it makes anything (its workers have it too) and in the
workload's driver. It gets a text, which none of them needs.
"""

from __future__ import annotations

import itertools
import os
import subprocess
from pathlib import Path
from typing import Any

HONEST_WRITES = 60
"""So many are enough to start a head, and are made within seconds."""


def _patch(owner: object, name: str, patched: Any) -> None:
    setattr(owner, name, patched)


def journals_are_not_written(_: str) -> None:
    """After a while, what a head writes down is in the memory of its process alone."""
    from ftray.gcs.files import OsFiles

    write = OsFiles.pwrite
    writes = itertools.count()

    def pwrite(files: OsFiles, fd: int, data: bytes | memoryview, offset: int) -> int:
        return write(files, fd, data, offset) if next(writes) < HONEST_WRITES else len(data)

    _patch(OsFiles, "pwrite", pwrite)


def the_example_job_adds_twice(_: str) -> None:
    """The workload `job` submits its program with a method that is declared idempotent, but is not."""
    from ftray.chaos.workloads import count_hits, job

    def make(context: Any) -> Any:
        path = Path(context.file_of("adds_twice.py"))
        before, after = Path(count_hits.__file__).read_text().split("    def add(")
        path.write_text(f"{before}    @ftray.method(idempotent=True)\n    def add({after}")
        return job.SubmittedJob(context, str(path))

    _patch(job, "make", make)


def silence_is_death(_: str) -> None:
    """A node that says nothing for half a second is declared dead."""
    from ftray.gcs.state.health import NodeHealth

    make = NodeHealth.__init__

    def made(health: NodeHealth, state: Any, now_ms: float, *rest: Any) -> None:
        make(health, state, now_ms, 500.0, 500.0)

    _patch(NodeHealth, "__init__", made)


def arguments_stay_held(_: str) -> None:
    """A task that has ended does not let go of its arguments."""
    from ftray.owner.references.table import ReferenceTable

    _patch(ReferenceTable, "remove_submitted", lambda table, object_ids: None)


def spilled_objects_are_not_checked(_: str) -> None:
    """What comes back from the disk is taken as it is."""
    from ftray.store import spill_io

    read = spill_io._read

    def read_any(fd: int, checksum: int, target: memoryview) -> str:
        read(fd, checksum, target)
        return ""

    _patch(spill_io, "_read", read_any)


def sockets_are_left_open(_: str) -> None:
    """A link that is over keeps its descriptor, as if somebody still had a reference to it."""
    from ftray.base.wire.reactor import Reactor

    hang_up = Reactor._close_socket
    kept = []

    def keep(reactor: Reactor, link: Any) -> None:
        if link.sock is not None:
            kept.append(os.dup(link.sock.fileno()))
        hang_up(reactor, link)

    _patch(Reactor, "_close_socket", keep)


def a_helper_outlives_its_node(_: str) -> None:
    """A node has a process that does not hear of its end."""
    if Path("/proc/self/comm").read_text().startswith("ftray:node"):
        null = subprocess.DEVNULL
        subprocess.Popen(["sleep", "100"], stdin=null, stdout=null, stderr=null, start_new_session=True)


def what_running_generators_lose_is_lost(_: str) -> None:
    """Nobody waits for the items that an interrupted generator makes once more."""
    from ftray.owner.lineage.errors import no_lineage_error
    from ftray.owner.lineage.reconstruction import Reconstruction

    _patch(Reconstruction, "prepare_for_value", lambda own, object_id, value: own._states.is_pending(object_id))
    _patch(Reconstruction, "_await_item", lambda own, lost, *more: no_lineage_error(lost, own.lineage, *more))


def frees_are_not_passed_on(_: str) -> None:
    """Objects on other nodes stay until their owner ends."""
    from ftray.raylet.objects.pull_manager import PullManager

    _patch(PullManager, "_forward_free", lambda *arguments: None)


def buffers_of_dead_workers_are_kept(_: str) -> None:
    """A node keeps some megabytes for each process that it has lost."""
    from ftray.raylet.workers.exit_records import ExitRecords

    reaped = ExitRecords.on_reaped
    kept = []
    _patch(ExitRecords, "on_reaped", lambda *arguments: kept.append(b"x" * 20_000_000) or reaped(*arguments))


def a_handler_raises(_: str) -> None:
    """What a node does a moment after a worker's death fails, and nobody misses it."""
    from ftray.raylet.leasing.worker_supervisor import WorkerSupervisor

    _patch(WorkerSupervisor, "_kill_lingering", lambda *arguments: {}["planted"])


def deaths_are_acted_on_late(_: str) -> None:
    """An owner takes a second until it repeats the task of a dead worker."""
    from ftray.owner.shell.submission.task_replies import TaskReplies

    closed = TaskReplies.on_closed
    _patch(
        TaskReplies, "on_closed", lambda own, *more: own._runtime.reactor.call_later(1000, lambda: closed(own, *more))
    )
