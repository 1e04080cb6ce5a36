"""With `checkpoint_every`, a call that has used the cluster is not replayed: the cluster may answer differently."""

from __future__ import annotations

import asyncio

import pytest
from support.processes import wait_for_file
from support.simulation import simulated

import ftray
from ftray.experimental import internal_kv
from ftray.features.current_core import get_core
from ftray.util.metrics import Counter

pytestmark = pytest.mark.heavy


def get(refs):
    return ftray.get(refs, timeout=120)


@ftray.remote(num_cpus=0)
def gated(path):
    wait_for_file(path)
    return "ready"


@ftray.remote(num_cpus=0)
class Named:
    pass


def put_copies(_):
    ftray.put(1, copies=3)


def submit_copies(_):
    ftray.remote(copies=3)(lambda: 1).remote()


USES = {
    "put": put_copies,
    "submit": submit_copies,
    "get": lambda ref: ftray.get(ref, timeout=0.1),
    "wait": lambda ref: len(ftray.wait([ref], timeout=0.1)[0]),
    "future": lambda ref: ref.future().result(0.1),
    "get_actor": lambda _: bool(ftray.get_actor("named")),
    "nodes": lambda _: len(ftray.nodes()),
    "kv": lambda _: internal_kv._internal_kv_put(b"key", b"value"),
}


class Recorder:
    def __init__(self, box):
        self.ref = box[0]
        self.outcomes = []

    def use(self, name):
        try:
            self.outcomes.append(USES[name](self.ref))
        except TimeoutError, ValueError:
            self.outcomes.append("refused")
        return self.outcomes

    def use_process(self):
        Counter("recorded").inc()
        self.outcomes.append(ftray.get_runtime_context().get_actor_id())

    def take_one(self):
        _, self.ref = ftray.wait(self.ref)

    def read(self):
        return self.outcomes


class AsyncRecorder(Recorder):
    async def use(self, name):
        try:
            async with asyncio.timeout(0.1):
                self.outcomes.append(await self.ref)
        except TimeoutError:
            self.outcomes.append("refused")
        return self.outcomes


def recorder(cls, ref):
    return ftray.remote(durable=True, checkpoint_every=100, max_concurrency=1)(cls).remote([ref])


@pytest.mark.parametrize("name", [*USES, "await"])
@simulated(nodes=1)
def test_a_restart_keeps_what_the_cluster_answered_before(cluster, tmp_path, name):
    ref = gated.remote(tmp_path / "open")
    actor = recorder(AsyncRecorder if name == "await" else Recorder, ref)
    before = get(actor.use.remote(name))
    cluster.add_node(1), cluster.add_node(1)
    (tmp_path / "open").touch()
    named = Named.options(name="named").remote()
    get([ref, named.__ftray_ready__.remote()])
    ftray.kill(actor, no_restart=False)
    assert get(actor.read.remote()) == before
    assert get(actor.use.remote(name))[1] != before[0]


def logged_methods(_):
    return [call.method for call in get_core().execution.state.actor._log.calls]


@simulated(nodes=1)
def test_later_calls_that_use_only_their_own_process_are_logged(cluster):
    actor = recorder(Recorder, None)
    get(actor.use.remote("nodes"))
    get([actor.use_process.remote() for _ in range(3)])
    assert get(actor.__ftray_call__.remote(logged_methods)) == ["use_process"] * 3


@simulated(nodes=1)
def test_no_wait_of_a_loop_over_the_remainder_is_logged(cluster):
    actor = recorder(Recorder, [ftray.put(number) for number in range(100)])
    for _ in range(5):
        get(actor.take_one.remote())
        assert get(actor.__ftray_call__.remote(logged_methods)) == []
