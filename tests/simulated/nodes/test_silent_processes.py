"""Workers that are frozen for longer than a handshake may take, or lose their connections, are not taken for dead."""

from __future__ import annotations

import signal
import socket
import time
from contextlib import contextmanager
from typing import Any

from support.processes import wait_until
from support.simulation import simulated

import ftray
from ftray.api.context import ask_raylet
from ftray.base import system
from ftray.features.current_core import get_core

SILENCE_MS = 100
TIMEOUT_S = 20.0

on_one_node = simulated(
    nodes=0, driver_cpus=4, settings={"handshake_timeout_ms": SILENCE_MS, "idle_worker_kill_ms": 600_000}
)


@ftray.remote(num_cpus=0, max_restarts=0)
class Keeper:
    """Owns things, and lends them."""

    def __init__(self) -> None:
        self.kept: list[Any] = []

    def pid(self) -> int:
        return system.getpid()

    def make(self) -> list[Any]:
        return [ftray.put("made")]

    def keep(self, box: list[Any]) -> None:
        self.kept = box

    def look(self) -> Any:
        return ftray.get(self.kept[0], timeout=TIMEOUT_S)


def local_process(cluster, pid):
    return cluster.process(ftray.get_runtime_context().get_node_id(), pid)


@contextmanager
def stopped(cluster, pid):
    """Freezes a process, and thaws it after several handshake timeouts."""
    process = local_process(cluster, pid)
    process.freeze()
    yield
    time.sleep(5 * SILENCE_MS / 1000.0)
    process.thaw()


@on_one_node
def test_a_stopped_owner_answers_when_it_goes_on(cluster):
    owner = Keeper.remote()
    borrower = Keeper.remote()
    pid = ftray.get(owner.pid.remote(), timeout=TIMEOUT_S)
    made = ftray.get(owner.make.remote(), timeout=TIMEOUT_S)
    with stopped(cluster, pid):
        ftray.get(borrower.keep.remote([owner]), timeout=TIMEOUT_S)
        looked = ftray.remote(num_cpus=0)(lambda box: ftray.get(box[0], timeout=TIMEOUT_S)).remote(made)
        called = ftray.remote(num_cpus=0)(lambda it: ftray.get(it.pid.remote(), timeout=TIMEOUT_S)).remote(owner)
    assert ftray.get([looked, called], timeout=TIMEOUT_S) == ["made", pid]


@on_one_node
def test_broken_connections_cost_nothing_while_both_ends_live(cluster):
    core = get_core()
    owner = Keeper.remote()
    borrower = Keeper.remote()
    pids = ftray.get([owner.pid.remote(), borrower.pid.remote()], timeout=TIMEOUT_S)
    ours = ftray.put("ours")
    theirs = ftray.get(owner.make.remote(), timeout=TIMEOUT_S)
    ftray.get(borrower.keep.remote([ours]), timeout=TIMEOUT_S)
    assert ftray.get(borrower.look.remote(), timeout=TIMEOUT_S) == "ours"
    for _ in range(3):
        with core.runtime.lock:
            lines = [line.link for line in core.peers.outgoing.values()]
            channels = [calls.link for calls in core.actors.calls.values()]
            links = [link for link in (*lines, *core.peers.incoming.values(), *channels) if link is not None]
            for link in links:
                if link.sock is not None:
                    link.sock.shutdown(socket.SHUT_RDWR)
        wait_until(lambda links=links: all(link.closed for link in links), what="all have noticed")
        assert ftray.get([owner.pid.remote(), borrower.pid.remote()], timeout=TIMEOUT_S) == pids
    object_id = ours._id
    del ours
    assert ftray.get(borrower.look.remote(), timeout=TIMEOUT_S) == "ours"
    assert ftray.get(theirs[0], timeout=TIMEOUT_S) == "made"
    ftray.get(borrower.keep.remote([]), timeout=TIMEOUT_S)
    wait_until(lambda: object_id not in core.runtime.entries, what="the object is freed when its last borrower lets go")


@on_one_node
def test_a_worker_that_was_stopped_goes_on_with_what_it_has(cluster):
    def pids() -> list[int]:
        return [row["pid"] for row in ask_raylet("status")["workers"] if row["state"] == "IDLE"]

    wait_until(pids, what="an idle worker")
    (first, *_), running = pids(), ftray.remote(max_retries=0)(lambda seconds: time.sleep(seconds))
    with stopped(cluster, first):
        refs = [running.remote(0.01) for _ in range(40)]
    assert ftray.get(refs, timeout=TIMEOUT_S) == [None] * 40
    assert first in [row["pid"] for row in ask_raylet("status")["workers"]]


@on_one_node
def test_a_task_that_was_never_sent_spends_no_retry(cluster):
    """Its worker was frozen when it was leased, and is killed before it thaws."""

    def idle():
        rows = ask_raylet("status")["workers"]
        return all(row["state"] == "IDLE" for row in rows) and [row["pid"] for row in rows]

    workers = wait_until(idle, what="all workers have started")
    for pid in workers:
        local_process(cluster, pid).freeze()
    ref = ftray.remote(max_retries=0)(lambda: system.getpid()).remote()
    wait_until(lambda: get_core().peers.task_channels, what="a worker is leased")
    for pid in workers:
        local_process(cluster, pid).send_signal(signal.SIGKILL)
    assert ftray.get(ref, timeout=TIMEOUT_S) not in workers
