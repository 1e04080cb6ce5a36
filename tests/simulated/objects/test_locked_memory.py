"""A node reuses no memory that a process which it has dropped may still read or write. The harness checks for leaks."""

from __future__ import annotations

import socket
import time

import numpy as np
import pytest
from support.processes import wait_until
from support.simulation import simulated

import ftray
from ftray.base import system
from ftray.features.current_core import get_core

COUNT = 200_000
SEEN = {}
"""Simulated processes share modules, so the test can look at a frozen worker's memory."""


class Holder:
    def read(self):
        SEEN["array"] = ftray.get(ftray.put(np.ones(COUNT, np.uint8)))
        return system.getpid(), get_core().runtime.worker_id

    def borrow_space(self):
        objects = get_core().objects
        while objects._loan is None:
            ftray.put(bytes(COUNT))
        SEEN["space"] = objects.arena.write_view(objects._loan.offset, COUNT)
        return system.getpid(), get_core().runtime.worker_id


def drop_while_frozen(host, pid, worker_id):
    """Has a node drop a worker that it cannot end yet. Returns the node's fork server, which is frozen too."""
    (fork_server,) = host.process.children.values()
    fork_server.freeze()
    host.machine.processes[pid].freeze()
    host.node.raylet.clients.by_id[worker_id].link.sock.shutdown(socket.SHUT_RDWR)
    wait_until(lambda: worker_id not in host.node.raylet.clients.by_id)
    return fork_server


@pytest.mark.parametrize("method", ["read", "borrow_space"])
@simulated(nodes=1, store_bytes=16 << 20, seeds=(0, 1))
def test_the_memory_of_a_dropped_worker_is_reused_only_after_its_end(cluster, method):
    (host,) = cluster.nodes
    table = host.node.raylet.store.table

    @ftray.remote(num_cpus=1)
    class Writer:
        def fill(self):
            self.refs = [ftray.put(np.full(COUNT, 7, np.uint8)) for _ in range(12)]

        def is_intact(self):
            return all((each == 7).all() for each in ftray.get(self.refs))

    writer = Writer.remote()
    ftray.get(writer.__ray_ready__.remote())
    holder = ftray.remote(num_cpus=1)(Holder).remote()
    fork_server = drop_while_frozen(host, *ftray.get(getattr(holder, method).remote()))
    time.sleep(1)
    ftray.get(writer.fill.remote())
    if method == "read":
        assert (SEEN.pop("array") == 1).all()
    else:
        SEEN.pop("space")[:] = bytes(COUNT)
    assert ftray.get(writer.is_intact.remote())
    fork_server.thaw()
    del writer
    wait_until(lambda: table.stats().used_bytes == 0)
