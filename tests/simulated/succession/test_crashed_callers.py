"""The calls of a caller that has crashed keep their references for as long as they wait."""

from __future__ import annotations

import asyncio
import signal
import time

import pytest
import trio
from support.processes import wait_until
from support.simulated.owners import LARGE, Maker, crash, get, wait_until_nothing_is_left
from support.simulation import TIMEOUT_S, simulated

import ftray
from ftray.exceptions import ActorUnavailableError, OwnerDiedError
from ftray.features.current_core import get_core

pytestmark = pytest.mark.heavy

BUSY_S = 15


class Sink:
    def __init__(self):
        self.values = []

    def work(self):
        time.sleep(BUSY_S)

    def keep(self, box):
        self.values.append(len(get(box[0])))

    def read(self):
        return sorted(self.values)


class AsyncSink(Sink):
    async def work(self):
        await asyncio.sleep(BUSY_S)


class TrioSink(Sink):
    async def work(self):
        await trio.sleep(BUSY_S)


SINKS = {
    "serial": (Sink, {}),
    "threaded": (Sink, {"max_concurrency": 2}),
    "thread group": (Sink, {"concurrency_groups": {"io": 2}}),
    "asyncio": (AsyncSink, {"max_concurrency": 2}),
    "asyncio group": (AsyncSink, {"concurrency_groups": {"io": 2}}),
    "trio": (TrioSink, {"max_concurrency": 2, "event_loop": "trio"}),
    "durable": (Sink, {"durable": True}),
}


def send(maker, sink, options, borrowed):
    get(sink.read.remote())
    for _ in range(2):
        sink.work.options(**options).remote()
    large_argument = [ftray.put("lost with the call"), bytes(LARGE)]
    for box in ([ftray.put("1")], ftray.put([ftray.put("22")]), borrowed, large_argument, [ftray.put(bytes(LARGE))]):
        sink.keep.options(**options).remote(box)
    time.sleep(0.5)


@pytest.mark.parametrize("kind", SINKS)
@simulated()
def test_queued_calls_keep_their_references_and_release_them_afterwards(cluster, kind):
    cls, options = SINKS[kind]
    sink = ftray.remote(num_cpus=0, **options)(cls).remote()
    maker = Maker.remote()
    get(maker.run.remote(send, sink, {"concurrency_group": "io"} if "group" in kind else {}, [ftray.put("333")]))
    crash(cluster, maker)
    time.sleep(BUSY_S + 1)
    assert get(sink.read.remote()) == [1, 2, 3, LARGE]
    wait_until_nothing_is_left(cluster)


class SlowToLoad:
    def __reduce__(self):
        return time.sleep, (BUSY_S,)


@simulated()
def test_a_call_that_is_still_loading_its_arguments_keeps_their_references(cluster):
    sink = ftray.remote(max_concurrency=2)(Sink).remote()
    maker = Maker.remote()
    get(maker.run.remote(lambda _: bool(sink.keep.remote({"first": SlowToLoad(), 0: ftray.put("1")}))))
    time.sleep(1)
    crash(cluster, maker)
    time.sleep(BUSY_S)
    wait_until(lambda: get(sink.read.remote()) == [1], 1, "the call has run")


@simulated()
def test_a_busy_actor_does_not_delay_the_reader_of_a_lost_object(cluster):
    sink = ftray.remote(Sink).remote()
    maker = Maker.remote()
    process = cluster.process(*get(maker.where.remote()))
    get(maker.run.remote(send, sink, {}, [ftray.put("333")]))
    get(maker.put.remote("the first reply waits for its record"))
    (ref,) = get(maker.put.remote("carried"))
    get_core().shared_references.received.clear()  # as if the reply's receiver had died
    process.send_signal(signal.SIGKILL)
    with pytest.raises(OwnerDiedError):
        ftray.get(ref, timeout=BUSY_S / 3)
    assert ftray.get(sink.read.remote(), timeout=TIMEOUT_S) == [1, 2, 3, LARGE]


class SlowToRestart:
    def __getstate__(self):
        return True

    def __setstate__(self, state):
        time.sleep(5)

    def pass_on(self, other):
        return [other.work.remote()]

    def work(self):
        time.sleep(BUSY_S)
        return "done"


@simulated(settings={"infeasible_timeout_ms": 60_000})
def test_the_holder_of_a_durable_callers_result_waits_for_as_long_as_the_call_runs(cluster, monkeypatch):
    monkeypatch.setattr("ftray.features.durable.actor.resends.RESEND_WAIT_MS", 8_000.0)
    remote = ftray.remote(durable=True)(SlowToRestart)
    caller = remote.remote()
    callee = remote.options(resources={"late": 1}).remote()
    (ref,) = get(caller.pass_on.remote(callee))
    cluster.process(*get(caller.__ftray_call__.remote(Maker.__wrapped__.where))).send_signal(signal.SIGKILL)
    cluster.add_node(1, resources={"late": 1})
    assert get(ref) == "done"


class Relay:
    def pass_on(self, other):
        return [other.work.remote()]

    def work(self):
        return "done"


def lose_the_callers_node(cluster):
    """Returns a durable caller that has nowhere to restart, and the result of a call that it has not delivered."""
    node = cluster.add_node(1, resources={"caller": 1})
    remote = ftray.remote(durable=True)(Relay)
    caller = remote.options(resources={"caller": 1}).remote()
    callee = remote.options(resources={"late": 1}).remote()
    (ref,) = get(caller.pass_on.remote(callee))
    cluster.kill_node(node)
    cluster.add_node(1, resources={"late": 1})
    return caller, ref


@simulated(settings={"infeasible_timeout_ms": 120_000})
def test_the_holder_of_a_durable_callers_result_waits_for_as_long_as_the_caller_restarts(cluster, monkeypatch):
    monkeypatch.setattr("ftray.features.durable.actor.resends.RESEND_WAIT_MS", 8_000.0)
    _caller, ref = lose_the_callers_node(cluster)
    assert ftray.wait([ref], timeout=30) == ([], [ref])
    cluster.add_node(1, resources={"caller": 1})
    assert get(ref) == "done"


@simulated(settings={"infeasible_timeout_ms": 120_000})
def test_the_holder_of_a_durable_callers_result_stops_waiting_when_the_caller_is_dead(cluster):
    caller, ref = lose_the_callers_node(cluster)
    assert ftray.wait([ref], timeout=5) == ([], [ref])
    ftray.kill(caller)
    with pytest.raises(ActorUnavailableError, match="lost with its caller"):
        ftray.get(ref, timeout=10)


@pytest.mark.parametrize("kind", ["threaded", "asyncio", "asyncio group", "durable"])
@simulated()
def test_a_successor_gets_the_reply_to_a_call_whose_first_attempt_is_still_queued(cluster, kind):
    def submit(maker, sink, options):
        for _ in range(2):
            sink.work.options(**options).remote()
        return [sink.keep.options(**options).remote([ftray.put("1")])]

    cls, options = SINKS[kind]
    sink = ftray.remote(num_cpus=0, max_task_retries=-1, **options)(cls).remote()
    maker = Maker.remote()
    refs = get(maker.run.remote(submit, sink, {"concurrency_group": "io"} if "group" in kind else {}))
    time.sleep(0.5)
    crash(cluster, maker)
    assert get(refs) == [None]
    assert get(sink.read.remote()) == [1]
    del refs
    wait_until_nothing_is_left(cluster)
