"""Cancels a simulated task while it waits for the GCS. Simulated processes share this module's variables."""

from __future__ import annotations

import pytest
from support.aimed_faults import Partition
from support.processes import wait_until
from support.simulation import TIMEOUT_S

import ftray
from ftray.exceptions import TaskCancelledError

_partitions = []


def cut_off_from_heads():
    """The task calls this just before the step that asks the GCS."""
    _partitions.pop().begin()


def cancel_once_cut_off(cluster, submit):
    """Submits a task that calls `cut_off_from_heads`, cancels it then, and heals the network."""
    partition = Partition(cluster, cluster.nodes, cluster.world.cluster.heads)
    _partitions.append(partition)
    ref = submit()
    wait_until(lambda: not _partitions, TIMEOUT_S, "the task is cut off")
    ftray.cancel(ref)
    with pytest.raises(TaskCancelledError):
        ftray.get(ref)
    partition.heal()
