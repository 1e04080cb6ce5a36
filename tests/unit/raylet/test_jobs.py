"""Jobs of other nodes on a node that was without a connection when they ended."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

from ftray.gcs.state.tables import JobRecord, JobState
from ftray.raylet.base.clients import Clients, Job
from ftray.raylet.base.logs import LogHub
from ftray.raylet.base.traces import Traces
from ftray.raylet.cluster.jobs import Jobs

DRIVER_HERE = b"h" * 16
DRIVER_THERE = b"t" * 16


class Node:
    """A node with one driver of its own, and workers of two jobs of others."""

    def __init__(self) -> None:
        self.asked: dict[bytes, tuple[Callable[[Any], None], Callable[[str, str], None]]] = {}
        self.ended: list[bytes] = []
        clients = Clients()
        clients.by_id[DRIVER_HERE] = SimpleNamespace()  # type: ignore[assignment]
        for job_id, driver in ((b"own_", DRIVER_HERE), (b"runs", DRIVER_THERE), (b"over", DRIVER_THERE)):
            clients.add_job(Job(job_id, driver, ""))
        self.clients = clients

        def read(table: Any, job_id: bytes, callback: Any, on_error: Any) -> None:
            self.asked[job_id] = callback, on_error

        unused: Any = None
        gcs: Any = SimpleNamespace(read=read)
        self.jobs = Jobs(unused, unused, gcs, clients, unused, LogHub(unused, "", unused), Traces(b""))
        self.jobs.on_job_ended.subscribe(self.ended.append)


def record(job_id: bytes, state: JobState) -> JobRecord:
    return JobRecord(job_id, DRIVER_THERE, 1, b"n" * 16, "main.py", "", state)


def test_a_node_that_is_connected_again_asks_which_jobs_have_ended() -> None:
    node = Node()
    node.jobs.on_gcs_connected()
    assert node.asked.keys() == {b"runs", b"over"}
    node.asked[b"runs"][0](record(b"runs", JobState.RUNNING))
    node.asked[b"over"][0](record(b"over", JobState.FINISHED))
    assert node.ended == [b"over"]
    node.asked.clear()
    node.jobs.on_gcs_connected()
    assert node.asked.keys() == {b"runs"}
    node.asked[b"runs"][1]("UNAVAILABLE", "the head has gone again")
    assert node.ended == [b"over"]
    node.asked[b"runs"][0](None)  # so long ago that nothing is known of it
    assert node.ended == [b"over", b"runs"]
