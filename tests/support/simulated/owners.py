"""Actors that own objects, and helpers to crash them and to find their successors."""

from __future__ import annotations

import signal

import pytest
from support.processes import wait_until
from support.simulation import TIMEOUT_S, id_of

import ftray
from ftray.base import system
from ftray.exceptions import ActorDiedError

LARGE = 300_000


@ftray.remote
def make(letter, size, gate=None):
    if gate is not None:
        wait_until(gate.exists, TIMEOUT_S, "the gate opens")
    return letter * size


@ftray.remote
def same(value):
    return value


@ftray.remote(num_cpus=0)
class Maker:
    def where(self):
        return ftray.get_runtime_context().get_node_id(), system.getpid()

    def every_kind(self, gate, **options):
        """Puts, finished results and pending results, small and large. The last has a pending argument."""
        task = make.options(num_cpus=0, **options)
        finished = [task.remote(b"r", 10), task.remote(b"r", LARGE)]
        ftray.wait(finished, num_returns=2)
        pending = [task.remote(b"p", 10, gate), same.remote(task.remote(b"p", LARGE, gate))]
        return [ftray.put(b"small"), ftray.put(bytes(LARGE)), *finished, *pending]

    def put(self, value):
        return [ftray.put(value)]

    def run(self, function, *args):
        return function(self, *args)

    def items(self):
        for index in range(3):
            yield [ftray.put(index)]


@ftray.remote(num_cpus=0, max_restarts=-1, max_task_retries=-1)
class Keeper:
    def __init__(self, value=None):
        self.value = value

    def keep(self, value):
        self.value = value

    def wait(self, gate):
        wait_until(gate.exists, TIMEOUT_S, "the gate opens")

    def read(self):
        return self.value


def maker_on_new_node(cluster):
    """The node's replica, which is the next by id, is not the head."""
    while True:
        node = cluster.add_node(2, resources={"far": 10})
        ring = sorted((host for host, _ in raylets(cluster)), key=id_of)
        if ring[(ring.index(node) + 1) % len(ring)] in cluster.nodes:
            return node, Maker.options(resources={"far": 1}).remote()
        cluster.kill_node(node)


def records_of(host):
    return host.node.features.succession.logic.records


def crash(cluster, actor):
    cluster.process(*ftray.get(actor.where.remote())).send_signal(signal.SIGKILL)
    with pytest.raises(ActorDiedError):
        ftray.get(actor.where.remote())


def raylets(cluster):
    return [(host, host.node.raylet) for host in cluster.world.cluster.hosts if host.running]


def successor_of(cluster, ref):
    """The host and the client of the process that has taken over the reference's owner."""
    owner = ref.wire().owner

    def found():
        hosts = [(host, raylet) for host, raylet in raylets(cluster) if owner in raylet.successors.owners.serving()]
        assert len(hosts) <= 1
        return hosts and (hosts[0][0], hosts[0][1].clients.by_id[owner])

    wait_until(found, TIMEOUT_S, "a successor is ready")
    return found()


def wait_until_held(cluster, host, ref):
    """Waits until another node has the records of an owner that runs on `host`."""
    owner = ref.wire().owner
    records = records_of(host)

    def is_held():
        return records.is_protected and any(x.successors.logic.replica.has(owner) for _, x in raylets(cluster))

    wait_until(is_held, TIMEOUT_S, "the records are held")


def wait_until_nothing_is_left(cluster):
    def is_clean(raylet):
        logic = raylet.successors.logic
        records = [x for table in (logic.records.own, *logic.replica.by_node.values()) for x in table.values()]
        return not (logic.owners.serving() or list(raylet.store.primaries()) or any(x.objects for x in records))

    wait_until(lambda: all(is_clean(raylet) for _, raylet in raylets(cluster)), TIMEOUT_S, "everything is freed")


def get(refs):
    return ftray.get(refs, timeout=TIMEOUT_S)


def count_run(runs):
    runs.write_text(runs.read_text() + "x")
    return len(runs.read_text())


def replace_owner(cluster, node, maker, how):
    if how == "crash":
        crash(cluster, maker)
    elif how == "exit":
        ftray.wait([maker.run.remote(lambda _: ftray.exit_actor())])
    else:
        cluster.drain(node, deadline_s=1.0)
