"""Tasks that each get an actor's handle share their worker's channel to it."""

from __future__ import annotations

import time

import pytest
from support.processes import wait_until
from support.simulation import simulated

import ftray
from ftray.exceptions import ActorDiedError
from ftray.owner.shell.submission.actor_submitter import ActorSubmitter

TASKS = 30


@ftray.remote(num_cpus=0)
class Counter:
    def __init__(self):
        self.count = 0

    def add(self):
        self.count += 1
        return self.count


@ftray.remote(num_cpus=2, max_retries=0)
def add(counter):
    return ftray.get(counter.add.remote())


def record_channels(monkeypatch):
    links = []
    connect = ActorSubmitter._connect

    def recording(submitter, calls, again=False):
        connect(submitter, calls, again)
        links.append(calls.link)

    monkeypatch.setattr(ActorSubmitter, "_connect", recording)
    return links


@pytest.mark.parametrize("durable", [False, True])
@simulated()
def test_tasks_in_a_row_connect_once_and_leave_no_channel(cluster, monkeypatch, durable):
    counter = Counter.options(durable=durable).remote()
    ftray.get(add.remote(counter))
    time.sleep(1)
    links = record_channels(monkeypatch)
    assert [ftray.get(add.remote(counter)) for _ in range(TASKS)] == list(range(2, TASKS + 2))
    assert 1 <= len(links) <= 2
    wait_until(lambda: all(link.closed for link in links), 1, "the channels close")


@simulated(seeds=range(5))
def test_a_task_after_a_kill_reaches_the_next_incarnation_or_learns_of_the_death(cluster):
    counter = Counter.options(max_restarts=1).remote()
    assert ftray.get(add.remote(counter)) == 1
    ftray.kill(counter, no_restart=False)
    assert ftray.get(add.remote(counter)) == 1
    ftray.kill(counter)
    with pytest.raises(ActorDiedError):
        ftray.get(add.remote(counter))
