"""The events that the harnesses aim their faults by, in each way of running a call."""

from __future__ import annotations

import pytest

import ftray
from chaos.programs import Shape
from ftray.chaos.evidence.observing import observe
from ftray.owner.features import TaskObserver
from property_tests.searches.cluster.runner import simulate


class Log(TaskObserver):
    def __init__(self):
        self.events = []

    def on_task_started(self, message):
        self.events.append("started")

    def on_task_ran(self, message, started_s, failed):
        self.events.append("raised" if failed else "ran")

    def on_item_sent(self, message):
        self.events.append("item")

    def on_generator_ended(self, message):
        self.events.append("last item")

    def on_reply_queued(self, message):
        self.events.append("ended")

    def on_task_failed(self, task, error):
        self.events.append("failed")


class Waits(TaskObserver):
    def __init__(self):
        self.timed_out = []

    def on_wait_ended(self, timed_out):
        self.timed_out.append(timed_out)


class Plain:
    def method(self):
        return 1


class Asynchronous:
    async def method(self):
        return 1


def items():
    yield from "ab"


def call_of(cls, **options):
    actor = ftray.remote(cls).options(**options).remote()
    return [actor.method.remote()]


RAN = ["started", "ran", "ended"]
CASES = {
    "task": (lambda: [ftray.remote(lambda: 1).remote()], RAN),
    "error": (lambda: [ftray.remote(lambda: 1 / 0).remote()], ["started", "raised", "ended", "failed"]),
    "generator": (lambda: list(ftray.remote(items).remote()), ["started", "ran", "item", "item", "last item", "ended"]),
    "serial": (lambda: call_of(Plain), RAN),
    "threads": (lambda: call_of(Plain, max_concurrency=2), RAN),
    "asyncio": (lambda: call_of(Asynchronous), RAN),
    "durable": (lambda: call_of(Plain, durable=True), ["started", "ran"]),
}


@pytest.mark.parametrize("case", CASES)
def test_two_observers_each_get_their_events_from_all_processes(case):
    submit, expected = CASES[case]
    log = Log()
    waits = Waits()

    def attach():
        for observer in (log, waits):
            observe(observer, lambda function: function)

    def driver(world):
        refs = submit()
        ftray.wait(refs, num_returns=len(refs))
        return log.events.copy(), waits.timed_out

    report = simulate(driver, shape=Shape(nodes=1, remote="", scarce=""), prepare=attach)
    assert report.ok, report.message
    assert report.value == (expected, [False])
