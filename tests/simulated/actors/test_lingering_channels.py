"""A worker keeps its channel to an actor between tasks, and that changes neither a result nor the actor's lifetime."""

from __future__ import annotations

import time

import pytest
from support.processes import wait_until
from support.simulation import simulated

import ftray
from ftray.exceptions import ActorDiedError
from ftray.features.current_core import get_core
from ftray.owner.shell.submission.actor_submitter import LINGER_MS


@ftray.remote(num_cpus=0, resources={"only": 1}, max_restarts=-1)
class Counter:
    count = 0

    def add(self):
        self.count += 1
        return self.count


@ftray.remote
def add_to(counter):
    count = ftray.get(counter.add.remote())
    (calls,) = get_core().actors.calls.values()
    vars(get_core().actors).setdefault("used_channels", set()).add(calls.link)
    return count


@ftray.remote
def stop_reading_news():
    get_core().runtime.reactor.close_gate()


@ftray.remote
def channels():
    """The number of channels that this worker has used, and that are open."""
    used = get_core().actors.used_channels
    return len(used), sum(not link.closed for link in used)


@pytest.mark.parametrize("durable", [False, True])
@simulated(nodes=0)
def test_tasks_that_get_the_same_handle_share_a_channel_which_closes_after_them(cluster, durable):
    cluster.add_node(1, resources={"only": 1})
    counter = Counter.options(durable=durable).remote()
    ftray.get(counter.__ray_ready__.remote())
    assert [ftray.get(add_to.remote(counter)) for _ in range(10)] == list(range(1, 11))
    assert ftray.get(channels.remote()) == (1, 1)
    time.sleep(LINGER_MS / 1000)
    assert ftray.get(channels.remote()) == (1, 0)


@simulated(nodes=0)
def test_an_actor_ends_with_its_last_handle_although_a_channel_lingers(cluster):
    cluster.add_node(1, resources={"only": 1})
    counter = Counter.remote()
    ftray.get(add_to.remote(counter))
    del counter
    wait_until(lambda: ftray.available_resources().get("only"), LINGER_MS / 2000, "the actor has ended")


@simulated(nodes=0)
def test_a_task_after_a_kill_calls_the_next_incarnation_although_its_worker_has_not_read_the_news(cluster):
    cluster.add_node(1, resources={"only": 1})
    counter = Counter.remote()
    assert ftray.get(add_to.remote(counter)) == 1
    ftray.get(stop_reading_news.remote())
    ftray.kill(counter, no_restart=False)
    assert ftray.get(add_to.remote(counter)) == 1


@simulated(nodes=0, seeds=range(8))
def test_a_killed_process_answers_no_later_task_whose_worker_has_not_heard_of_the_kill(cluster):
    cluster.add_node(1, resources={"only": 1})
    counter = Counter.remote()
    assert ftray.get(add_to.remote(counter)) == 1
    ftray.kill(counter, no_restart=False)
    assert ftray.get(add_to.remote(counter)) == 1
    ftray.kill(counter)
    with pytest.raises(ActorDiedError):
        ftray.get(add_to.remote(counter))
