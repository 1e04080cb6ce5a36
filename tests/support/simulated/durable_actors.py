"""Durable actors, and the faults and queries that simulated tests of durable actors share."""

from __future__ import annotations

import signal
import time

import pytest
from support.processes import wait_for_file, wait_until
from support.simulation import id_of

import ftray
from ftray.base import system
from ftray.features.current_core import get_core

SPOT = {"resources": {"spot": 0.01}}
LARGE = 300_000
LOGS = pytest.mark.parametrize("every", [None, 7])


def get(refs):
    return ftray.get(refs, timeout=120)


def die():
    system.kill(system.getpid(), signal.SIGKILL)


class Ledger:
    def __init__(self):
        self.entries = []
        self.kept = None

    def add(self, entry):
        self.entries.append(entry)
        return len(self.entries)

    def read(self):
        return self.entries

    def where(self):
        return ftray.get_runtime_context().get_node_id(), system.getpid()

    def add_or_die(self, entry):
        self.entries.append(entry)
        if entry == "poison":
            die()

    def add_or_spoil(self, entry):
        self.entries.append((x for x in ()) if entry == "generator" else entry)

    def add_and_raise(self, entry):
        self.entries.append(entry)
        raise KeyError(len(self.entries))

    def add_large(self):
        return self.add("large"), bytes(LARGE)

    def stream(self, count):
        for number in range(count):
            yield self.add(number)

    def hold(self, path):
        wait_for_file(path)

    def keep(self, value):
        self.kept = value

    def keep_own(self):
        self.kept = [ftray.put("small"), ftray.put(bytes(LARGE)), slowly.remote("result")]

    def kept_value(self):
        return self.kept

    def leave(self):
        ftray.actor.exit_actor()


@ftray.remote(num_cpus=0)
def slowly(value):
    time.sleep(1)
    return value


def add_spot(cluster):
    return cluster.add_node(1, resources={"spot": 1})


def ledger(cluster, spots=2, **options):
    for _ in range(spots):
        add_spot(cluster)
    return ftray.remote(durable=True, **SPOT, **options)(Ledger).remote()


def place_of(cluster, actor):
    node_id, pid = get(actor.__ftray_call__.remote(Ledger.where))
    return next(host for host in cluster.nodes if id_of(host) == node_id), cluster.process(node_id, pid)


def inject(cluster, kind, host, process):
    if kind == "worker":
        process.send_signal(signal.SIGKILL)
    elif kind == "node":
        cluster.kill_node(host)
    elif kind == "drain":
        cluster.drain(host)
    else:
        here = host.machine
        there = cluster.world.cluster.home.machine
        host.expects_exit = True
        cluster.world.cluster.network.cut([(here, there), (there, here)])
        time.sleep(3)
        cluster.kill_node(host)


class Deaf:
    """Drops the replies on a channel."""

    def __init__(self, handler):
        self.on_closed = handler.on_closed
        self.heard = 0

    def on_message(self, link, message, payload):
        self.heard += 1


class Account:
    def __init__(self, balance=100):
        self.balance = balance
        self.deposits = []
        self.kept = []

    def deposit(self, amount, note=None):
        self.balance += amount
        self.deposits.append(amount)
        return len(self.deposits)

    def send(self, other, *amounts):
        for amount in amounts:
            self.balance -= amount
            other.deposit.remote(amount)

    def send_and_keep(self, other, amount):
        self.balance -= amount
        self.kept.append(other.deposit.remote(amount))
        return self.kept[-1:]

    def settle(self):
        return get(self.kept)

    def hold(self, path):
        wait_for_file(path)

    def run(self, function, *args):
        return function(self, *args)

    @ftray.method(read_only=True)
    def read(self):
        return self.balance, self.deposits


def log_of(instance):
    log = get_core().execution.state.actor._log
    tables = log.outgoing, log.functions, log.early, log.begun
    assert log.outgoing.items or not log.results.items
    return [len(table.items) for table in tables], sum(bool(log.callers[to].channel) for to, _ in log.replies.values())


def assert_logs_empty(*actors):
    for actor in actors:
        wait_until(lambda a=actor: get(a.__ftray_call__.remote(log_of)) == ([0, 0, 0, 0], 0), 10, "the log empties")


def warnings_in(cluster, text):
    return [line for line in cluster.world.sim.log if text in line]


def accounts(cluster, count=2, spots=2, **options):
    cluster.add_node(1, resources={"steady": 1})
    for _ in range(spots):
        add_spot(cluster)
    remote = ftray.remote(durable=True, **options)(Account)
    others = remote.options(resources={"steady": 0.01})
    made = [remote.options(**SPOT).remote(), *(others.remote() for _ in range(count - 1))]
    get([account.read.remote() for account in made])
    return made
