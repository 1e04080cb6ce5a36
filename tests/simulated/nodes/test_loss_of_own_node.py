"""A driver whose node has died gets `LocalRayletDiedError` from everything that it had under way."""

from __future__ import annotations

import time

import pytest
from support.aimed_faults import Messages, Partition
from support.processes import wait_for_file, wait_until
from support.simulation import TIMEOUT_S, simulated

import ftray
from ftray.exceptions import LocalRayletDiedError
from ftray.features.current_core import get_core
from ftray.util import prefetch
from property_tests.searches.cluster.scenario import Fault

pytestmark = pytest.mark.heavy

LARGE = 300_000


@ftray.remote
def never_returns():
    time.sleep(3600)


@ftray.remote(num_cpus=1)
class Actor:
    def __init__(self, argument=None):
        pass

    def run(self, function, *arguments):
        return function(*arguments)

    def items(self, gate):
        yield from items(gate)


def items(gate):
    yield "first"
    wait_for_file(gate)
    yield "second"


def lose_own_node(cluster):
    runtime = get_core().runtime
    cluster.world.inject(Fault("kill_driver_node"))
    wait_until(lambda: runtime.closed, TIMEOUT_S, "the driver notices the loss")


@simulated(driver_on_head=False)
def test_a_submission_raises_the_same_error_as_get(cluster):
    actor = Actor.remote()
    pending = never_returns.remote()
    lose_own_node(cluster)
    with pytest.raises(LocalRayletDiedError):
        ftray.get(pending)
    with pytest.raises(LocalRayletDiedError):
        never_returns.remote()
    with pytest.raises(LocalRayletDiedError):
        actor.run.remote(int)


@simulated(driver_on_head=False)
def test_the_calls_of_an_actor_that_waits_for_an_argument_fail_with_the_cause(cluster):
    actor = Actor.remote(never_returns.remote())
    call = actor.run.remote(int)
    lose_own_node(cluster)
    with pytest.raises(LocalRayletDiedError):
        ftray.get(call)


@simulated(driver_on_head=False)
def test_the_calls_of_an_actor_that_is_being_registered_fail_with_the_cause(cluster):
    to_the_gcs = Partition(cluster, [cluster.world.cluster.home], cluster.world.cluster.heads)
    to_the_gcs.begin()
    actor = Actor.remote()
    call = actor.run.remote(int)
    lose_own_node(cluster)
    to_the_gcs.heal()
    with pytest.raises(LocalRayletDiedError):
        ftray.get(call)


@pytest.mark.parametrize("producer", ["task", "actor"])
@simulated(driver_on_head=False)
def test_an_item_that_arrives_afterwards_is_ignored(cluster, tmp_path, producer):
    messages = Messages()
    generator = ftray.remote(items) if producer == "task" else Actor.remote().items
    stream = generator.remote(tmp_path / "gate")
    assert ftray.get(next(stream)) == "first"

    to_the_driver = Partition(cluster, cluster.nodes, [cluster.world.cluster.home])
    to_the_driver.begin()
    sent = messages.before("send", "TaskYield")
    received = messages.before("receive", "TaskYield")
    (tmp_path / "gate").touch()
    sent.wait()
    lose_own_node(cluster)
    to_the_driver.heal()
    received.wait()
    with pytest.raises(LocalRayletDiedError):
        ftray.get(next(stream))


@pytest.mark.parametrize("is_borrowed", [False, True])
@simulated(driver_on_head=False)
def test_a_read_that_was_between_two_fetches_raises_instead_of_waiting(cluster, is_borrowed):
    actor = Actor.remote()
    if is_borrowed:
        (ref,) = ftray.get(actor.run.remote(lambda: [ftray.put(bytes(LARGE))]))
    else:
        ref = actor.run.remote(bytes, LARGE)
    ftray.wait([ref], fetch_local=False)
    lose_own_node(cluster)
    # A `get` continues with this call after a failed fetch. Nothing would recover or fail an object that it marks lost.
    get_core().objects.wait_for_recovery({ref.binary(): "the fetch failed"}, timeout_s=1.0, tries=1, patient=True)
    with pytest.raises(LocalRayletDiedError):
        ftray.get(ref)


@simulated(driver_on_head=False)
def test_a_prefetch_that_has_yet_to_ask_the_node_fails(cluster):
    ref = Actor.remote().run.remote(bytes, LARGE)
    ftray.wait([ref], fetch_local=False)
    future = prefetch(ref)  # Its request leaves in the reactor's next iteration.
    core = get_core()
    with core.runtime.lock:  # One poll may find both the object's arrival and the loss.
        core.runtime.reactor.drop(core.raylet.link, "its process has ended")
    assert isinstance(future.exception(TIMEOUT_S), LocalRayletDiedError)
