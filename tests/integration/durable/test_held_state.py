"""A detached durable actor on real processes and real files."""

from __future__ import annotations

import shutil
import signal
from pathlib import Path

import pytest
from support.processes import wait_until

import ftray
from ftray.cluster_utils import Cluster

pytestmark = pytest.mark.heavy


@ftray.remote(durable=True, num_cpus=1, lifetime="detached", name="ledger", checkpoint_every=4)
class Ledger:
    def __init__(self):
        self.entries = [bytes(300_000)]

    def add(self, entry):
        self.entries.append(entry)
        return self.entries[1:]


def state_files(cluster):
    return [path for index in range(3) for path in Path(cluster.gcs_dir(index)).glob("actors/*")]


def test_the_state_survives_a_power_cycle_and_the_loss_of_one_heads_files():
    with Cluster(heads=3, nodes=1, num_cpus=1) as cluster:
        cluster.connect("books")
        ledger = Ledger.remote()
        assert [ftray.get(ledger.add.remote(n)) for n in range(6)][-1] == list(range(6))
        ftray.shutdown()
        for node in cluster.list_all_nodes():
            cluster.remove_node(node, signal.SIGKILL)
        shutil.rmtree(state_files(cluster)[0].parent)

        cluster.restart_heads(range(3))
        cluster.add_node()
        cluster.connect("books")
        ledger = ftray.get_actor("ledger")
        assert ftray.get(ledger.add.remote(6)) == list(range(7))
        assert len({path.parent for path in state_files(cluster)}) >= 2

        ftray.kill(ledger)
        wait_until(lambda: not state_files(cluster), what="the files to be deleted")
