"""Power losses, and actors and files for simulated tests of committed actor state."""

from __future__ import annotations

import time

from support.processes import wait_until
from support.simulation import id_of

import ftray
from ftray.base import system
from ftray.gcs.state import replica_records

LIMIT_S = 100.0


class Counter:
    def __init__(self, ballast=0):
        self.count = 0
        self.ballast = b"x" * ballast

    def add(self):
        self.count += 1
        return self.count

    def where(self):
        return ftray.get_runtime_context().get_node_id(), system.getpid()


class Checked:
    """A durable counter whose every answer is checked."""

    def __init__(self, cluster, ballast=0, **options):
        self.cluster = cluster
        self.count = 0
        self.actor = ftray.remote(durable=True, num_cpus=1)(Counter).options(**options).remote(ballast)
        self.add()

    def add(self, calls=3):
        counts = ftray.get([self.actor.add.remote() for _ in range(calls)], timeout=LIMIT_S)
        assert counts == list(range(self.count + 1, self.count + calls + 1))
        self.count += calls

    def host(self):
        node_id, _ = ftray.get(self.actor.where.remote(), timeout=LIMIT_S)
        return next(each for each in self.cluster.world.cluster.hosts if each.running and id_of(each) == node_id)

    def worker(self):
        return self.cluster.process(*ftray.get(self.actor.where.remote(), timeout=LIMIT_S))

    def record(self):
        leader = self.cluster.world.cluster.leader()
        rows = leader.node.hosting.replica.state.store.kv if leader and leader.node else {}
        return replica_records.newest(row for key, row in rows.items() if key.startswith(replica_records.PREFIX))

    def replicas(self):
        """The running hosts that the record names."""
        ids = [each.node_id.hex() for each in record.members] if (record := self.record()) else []
        return [each for each in self.cluster.world.cluster.hosts if each.running and id_of(each) in ids]

    def await_replicas(self, count=2):
        wait_until(lambda: len(self.replicas()) >= count, LIMIT_S, f"{count} nodes hold the state")

    def other_replica(self):
        host = self.host()
        return next(each for each in self.replicas() if each is not host)

    def end(self):
        ftray.kill(self.actor)
        del self.actor


def power_off(cluster, host):
    host.expects_exit = True
    host.machine.power_off()
    cluster.nodes.remove(host)


def files_of(head):
    return [file for name, file in head.machine.disk.names.items() if name.startswith("/gcs/actors/")]


def cycle_power(cluster, heads, meanwhile=lambda: None):
    """All machines but the driver's lose power. The nodes come back with new ids and empty disks."""
    hosts = [*cluster.world.cluster.heads, *cluster.nodes]
    for host in hosts:
        host.machine.power_off()
    meanwhile()
    time.sleep(0.1)
    for host in heads:
        host.start()
    for host in cluster.nodes:
        host.start(replace_machine=True)
