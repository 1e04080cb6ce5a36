"""A channel breaks while the processes at both ends live."""

from __future__ import annotations

import time

import pytest
from support.processes import wait_until
from support.simulation import simulated

import ftray
from ftray.features.current_core import get_core


@ftray.remote(num_cpus=1, max_task_retries=1)
class Maker:
    def make(self):
        return [ftray.put("value")]

    def owned(self):
        runtime = get_core().runtime
        with runtime.lock:
            runtime.process_releases()
            return len(runtime.table.handoffs)


@pytest.mark.parametrize("retries", [0, 1])
@simulated(nodes=1)
def test_an_actor_releases_the_references_in_a_reply_that_was_never_read(cluster, retries):
    maker = Maker.remote()
    assert ftray.get(maker.owned.remote()) == 0
    core = get_core()
    (calls,) = core.actors.calls.values()
    result = maker.make.options(max_task_retries=retries).remote()
    with core.runtime.lock:
        calls.link.flush()
        time.sleep(1.0)  # virtual time, in which the reply arrives
        core.runtime.reactor.drop(calls.link, "a test broke it")
    if retries:
        assert ftray.get(ftray.get(result)) == ["value"]
    else:
        with pytest.raises(ftray.exceptions.ActorUnavailableError):
            ftray.get(result)
    wait_until(lambda: ftray.get(maker.owned.remote()) == 0, 30.0, "the actor releases the reference")


@simulated(nodes=1, driver_on_head=False)
def test_the_news_of_an_exit_waits_for_the_last_replies_during_a_partition(cluster):
    maker = Maker.remote()
    ftray.get(maker.owned.remote())
    network = cluster.world.cluster.network
    actors = get_core().actors
    replies = [(cluster.nodes[0].machine, cluster.world.cluster.home.machine)]
    network.cut(replies)
    last = maker.owned.remote()
    maker.__ray_terminate__.remote()
    wait_until(lambda: actors._exits, 5.0, "the GCS reports the exit")
    assert ftray.wait([last], timeout=5.0)[0] == []
    network.heal(replies)
    assert ftray.get(last) == 0


@simulated(nodes=1)
def test_an_actor_releases_the_references_in_a_reply_that_was_declined_before_it_was_made(cluster):
    @ftray.remote(num_cpus=1, max_concurrency=2)
    class Gated:
        def __init__(self):
            self.gate = self.started = False

        def make(self):
            box = [ftray.put("value")]
            self.started = True
            wait_until(lambda: self.gate, 30.0, "the gate opens")
            return box

        def has_started(self):
            return self.started

        def open(self):
            self.gate = True

    actor = Gated.remote()
    core = get_core()
    result = actor.make.remote()
    wait_until(lambda: ftray.get(actor.has_started.remote()), 5.0, "the call starts")
    (calls,) = core.actors.calls.values()
    (runtime,) = (x.runtime for _, x in cluster.world.cluster.cores() if x.runtime.worker_id == calls.worker_id)
    with core.runtime.lock:
        calls.link.sock.endpoint.send_end = lambda _: None  # The actor does not see the end of the channel.
        core.runtime.reactor.drop(calls.link, "a test broke it")
    with pytest.raises(ftray.exceptions.ActorUnavailableError):
        ftray.get(result)
    wait_until(lambda: runtime.table._declined, 5.0, "the reply is declined")
    ftray.get(actor.open.remote())
    wait_until(lambda: not runtime.entries, 5.0, "the actor releases the reference")
