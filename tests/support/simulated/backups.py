"""Backups of a simulated cluster, and a fault that interrupts them."""

from __future__ import annotations

import io
import os
import signal

import pytest
from support.processes import wait_until
from support.simulation import TIMEOUT_S

from ftray.base import system
from ftray.operations.admin import backup_file
from ftray.operations.admin.connection import ClusterAddress, ClusterConnection
from ftray.sim.cluster.nodes import TOKEN


@pytest.fixture(autouse=True)
def simulated_backups(monkeypatch):
    """A backup is written to the simulated disk. Its reader uses `open`, since it also accepts pipes."""

    def read(path, mode):
        fd = system.open_fd(path, os.O_RDONLY)
        try:
            return io.BytesIO(system.pread(fd, system.file_size(fd), 0))
        finally:
            system.close(fd)

    monkeypatch.setattr(backup_file, "open", read, raising=False)


class KillsLeader(ClusterConnection):
    """The leader dies just before the request with the number `at`."""

    def __init__(self, cluster, at):
        super().__init__(ClusterAddress(tuple(cluster.heads[0].spec.heads), bytes.fromhex(TOKEN)))
        self.cluster = cluster
        self.left = at
        self.victim = None

    def _wait_for_gcs(self, outcomes):
        self.left -= 1
        if not self.left:
            self.victim = self.cluster.leader()
            self.victim.expects_exit = True
            self.victim.process.send_signal(signal.SIGKILL)
        super()._wait_for_gcs(outcomes)

    def close(self):
        super().close()
        if self.victim is not None:
            self.victim.start()
            wait_until(lambda: self.victim.running, TIMEOUT_S)
