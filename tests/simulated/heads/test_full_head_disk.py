"""The only head's disk is full for longer than a command is retried, and then has room again. Sleeps are virtual."""

from __future__ import annotations

import contextlib
import logging
import signal
import time

import pytest
from support.simulation import id_of, simulated

import ftray
from ftray.base import system
from ftray.exceptions import ActorDiedError, GcsUnavailableError
from ftray.gcs.client import RETRIES_MAX, RETRY_MS
from ftray.util.placement_group import placement_group, remove_placement_group
from property_tests.searches.cluster.scenario import Fault

LIMIT_S = 30.0
RETRIES_S = RETRIES_MAX * RETRY_MS / 1000
FULL_S = 3 * RETRIES_S
"""Long enough for a command that is sent some seconds into the fault to use up its retries."""


@ftray.remote(num_cpus=1, max_restarts=1, max_task_retries=1)
class Worker:
    def where(self):
        return ftray.get_runtime_context().get_node_id(), system.getpid()


def where(actor):
    return ftray.get(actor.where.remote(), timeout=LIMIT_S)


@contextlib.contextmanager
def full_disk(cluster, seconds):
    logging.getLogger("ftray.gcs.replica").disabled = True  # Its errors would fail the run.
    disk = cluster.world.cluster.heads[0].machine.disk
    time.sleep(2)  # virtual time, in which the head journals what came before the fault
    disk.full = True
    yield
    time.sleep(seconds)  # virtual time: the duration of the fault
    disk.full = False


@pytest.mark.parametrize("full_s", [RETRIES_S + 2, FULL_S])
@simulated()
def test_a_class_that_was_first_used_meanwhile_works_afterwards(cluster, full_s):
    with full_disk(cluster, full_s):
        Worker.remote()
    assert where(Worker.remote())


@simulated()
def test_an_actor_that_has_crashed_meanwhile_is_restarted(cluster):
    actor = Worker.remote()
    before = where(actor)
    with full_disk(cluster, FULL_S):
        cluster.process(*before).send_signal(signal.SIGKILL)
    assert where(actor) != before


@simulated()
def test_an_actor_whose_last_handle_was_dropped_meanwhile_ends(cluster):
    actors = [Worker.options(num_cpus=2).remote()]
    where(actors[0])
    with full_disk(cluster, FULL_S):
        actors.clear()
        ftray.get(ftray.put(0))
    assert where(Worker.options(num_cpus=2).remote())


@simulated()
def test_a_kill_that_was_not_recorded_raises(cluster):
    actor = Worker.remote()
    before = where(actor)
    with full_disk(cluster, 0), pytest.raises(GcsUnavailableError, match="free some disk space"):
        ftray.kill(actor)
    assert where(actor) == before


@simulated(nodes=2)
def test_an_actor_whose_node_has_died_meanwhile_is_restarted(cluster):
    actor = Worker.remote()
    before = where(actor)
    with full_disk(cluster, 30):
        cluster.kill_node(next(x for x in cluster.nodes if id_of(x) == before[0]))
    assert where(actor)[0] != before[0]


@simulated()
def test_a_new_actor_fails_with_the_reason_although_its_class_still_waits(cluster):
    with full_disk(cluster, 0), pytest.raises(ActorDiedError, match="free some disk space"):
        where(Worker.remote())


@simulated()
def test_a_node_that_reconnects_meanwhile_keeps_its_actors(cluster):
    actor = Worker.remote()
    before = where(actor)
    with full_disk(cluster, 30):
        cluster.world.inject(Fault("outage", target=0, duration_ms=6_000))
    assert where(actor) == before


@simulated()
def test_the_removal_of_a_placement_group_waits_for_room(cluster):
    group = placement_group([{"CPU": 2}])
    ftray.get(group.ready(), timeout=LIMIT_S)
    remove = ftray.remote(num_cpus=0)(lambda: remove_placement_group(group))
    with full_disk(cluster, 0):
        removed = remove.remote()
        assert not ftray.wait([removed], timeout=FULL_S)[0]
    ftray.get(removed, timeout=LIMIT_S)
    assert where(Worker.options(num_cpus=2).remote())
