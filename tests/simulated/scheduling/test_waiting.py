"""Waiting explains itself: the reasons in timeouts, the warning of a deadlock, and the hint at kept results."""

from __future__ import annotations

import time

import pytest
from support.simulation import id_of, simulated

import ftray
from ftray.base import system
from ftray.base.wire.wait_messages import CheckForDeadlock, ExplainWaits
from ftray.exceptions import FtrayError, GetTimeoutError
from ftray.owner.shell.rpc.raylet_client import RayletClient
from ftray.util import ActorPool
from ftray.util.placement_group import placement_group, remove_placement_group

pytestmark = pytest.mark.heavy

DEVICE = {"device": 1}
BLOCK = 200_000
ONE_NODE = {"nodes": 0, "driver_cpus": 2}


@ftray.remote(num_cpus=0)
class Peer:
    def __init__(self, start=None):
        if start is not None:
            start()

    def run(self, function):
        time.sleep(0.1)
        return function()

    def answer(self, *arguments):
        return 1

    def items(self):
        yield 1


@ftray.remote
def run(function, *arguments):
    return function()


def named(name, function=int, *arguments, **options):
    return run.options(name=name, **options).remote(function, *arguments)


def started(actor):
    ftray.get(actor.answer.remote())
    return actor


def ask(actor, other, timeout=None):
    return actor.run.remote(lambda: ftray.get(other.answer.remote(), timeout=timeout))


def reason(ref, timeout=2.0):
    began = time.monotonic()
    with pytest.raises(GetTimeoutError) as caught:
        ftray.get(ref, timeout=timeout)
    assert time.monotonic() - began < timeout + 0.02
    return str(caught.value)


def logged(cluster, text="deadlock: "):
    return [line for line in cluster.world.sim.log if text in line]


def kill(*actors):
    for actor in actors:
        ftray.kill(actor)


def record_requests():
    """Returns the list of the requests about waits that any process sends from now on."""
    sent = []
    send = RayletClient.send

    def record(self, message, payload=b""):
        if isinstance(message, ExplainWaits | CheckForDeadlock):
            sent.append(message)
        send(self, message, payload)

    RayletClient.send = record
    return sent


def quiet(**options):
    """The calls of these tests are ended by force, and nobody reads their errors."""
    return simulated(settings={"report_unread_errors": 0}, **options)


@quiet(**ONE_NODE)
def test_a_task_an_actor_and_a_group_name_the_holders_on_other_nodes(cluster):
    nodes = [cluster.add_node(1, DEVICE) for _ in range(3)]
    model = started(Peer.options(resources=DEVICE, name="model").remote())
    group = placement_group([DEVICE], name="team")
    ftray.get(group.ready())
    training = named("train", lambda: time.sleep(20), resources=DEVICE)
    time.sleep(1)
    actor = Peer.options(resources=DEVICE).remote()
    second = placement_group([DEVICE])
    task = named("predict", resources=DEVICE)
    inside = named("inside", resources=DEVICE, num_cpus=0, placement_group=second)
    for ref in (task, actor.answer.remote(), second.ready(), inside):
        text = reason(ref)
        assert "actor Peer 'model' (pid" in text and "'team' holds 1 device" in text and "task train (pid" in text, text
        assert all(f"on node {id_of(node)[:12]}" in text for node in nodes), text
    kill(model, actor)
    remove_placement_group(group)
    ftray.get([training, task, inside])
    remove_placement_group(second)
    assert not logged(cluster)


@quiet(**ONE_NODE)
def test_a_chain_of_arguments_is_followed_through_other_owners_to_the_nodes_own_reason(cluster):
    node = cluster.add_node(1, DEVICE)
    holder = started(Peer.options(resources=DEVICE).remote())
    (ref,) = ftray.get(holder.run.remote(lambda: [named("load", lambda: None, resources=DEVICE)]))
    unborn = Peer.remote(ref)
    for _ in range(300):
        ref = named("step", int, ref)
    text = reason(ref)
    (demand,) = (row for row in cluster.query(node, "status")["demands"] if row["missing"])
    assert "more steps" in text and "an argument of step comes from load, queued" in text
    assert f"{demand['missing']}; actor Peer" in text
    assert "an argument of Peer.__init__ comes from load" in reason(unborn.answer.remote())
    holder.answer.remote(ref)
    assert "calls run in order" in reason(holder.answer.remote())
    cluster.add_node(1, DEVICE)
    ftray.get(ref)
    kill(holder, unborn)


@quiet(**ONE_NODE)
def test_a_frozen_holder_or_node_does_not_delay_the_timeout(cluster):
    node = cluster.add_node(1, DEVICE)
    training = named("train", lambda: time.sleep(8), resources=DEVICE)
    time.sleep(1)
    (worker,) = (row for row in cluster.query(node, "status")["workers"] if row["lease_id"])
    process = cluster.process(id_of(node), worker["pid"])
    process.freeze()
    ref = named("predict", resources=DEVICE)
    assert "task train (pid" in reason(ref)
    process.thaw()
    node.process.freeze()
    assert "predict, queued for a lease" in reason(ref, 0.5)
    node.process.thaw()
    ftray.get([training, ref])


@quiet(**ONE_NODE)
def test_short_waits_send_nothing_and_polling_sends_little(cluster):
    sent = record_requests()
    for _ in range(5):
        ftray.get(named("outer", lambda: ftray.get(named("inner", lambda: time.sleep(1)))), timeout=5)
    time.sleep(10)
    assert not sent
    holder = started(Peer.options(num_cpus=2).remote())
    ref = named("predict")
    texts = [reason(ref, 0.05) for _ in range(200)]
    assert len(sent) == 2 and "actor Peer" in texts[-1]
    texts = [reason(ref, 0.25) for _ in range(80)]
    assert len(sent) < 16 and all("actor Peer" in text for text in texts)
    kill(holder)
    ftray.get(ref)


@simulated(nodes=0, settings={"report_unread_errors": 0, "wait_warning_ms": 8_000})
def test_a_cycle_across_nodes_and_through_a_task_is_warned_of_once(cluster):
    for _ in range(3):
        cluster.add_node(1, DEVICE)
    a, b, c = (started(Peer.options(resources=DEVICE).remote()) for _ in range(3))
    calls = [ask(a, b), ask(b, c), c.run.remote(lambda: ftray.get(named("relay", lambda: ftray.get(ask(a, b)))))]
    text = reason(calls[0])
    assert "deadlock: Peer.run and relay wait for each other" in text and text.count("waits in get") == 4, text
    time.sleep(3)
    (warning,) = logged(cluster)
    assert warning[warning.index("deadlock: ") :] in text
    time.sleep(15)
    assert len(logged(cluster)) == 1
    kill(a, b, c)


WAYS_TO_WAIT = {
    "get": lambda actor: ftray.get(actor.answer.remote()),
    "wait": lambda actor: ftray.wait([actor.answer.remote(), actor.answer.remote()]),
    "generator": lambda actor: next(actor.items.remote()),
    "argument": lambda actor: ftray.get(named("reader", int, actor.answer.remote())),
    "pool": lambda actor: list(ActorPool([actor]).map_unordered(lambda each, _: each.answer.remote(), [0])),
    "constructor": lambda actor: started(Peer.remote(lambda: ftray.get(actor.answer.remote()))),
}


@pytest.mark.parametrize("way", WAYS_TO_WAIT)
@quiet(**ONE_NODE)
def test_an_actor_that_waits_for_itself_is_warned_of(cluster, way):
    actor = Peer.remote()
    actor.run.remote(lambda: WAYS_TO_WAIT[way](actor))
    time.sleep(5)
    (warning,) = logged(cluster)
    assert "behind Peer.run" in warning
    kill(actor)


@pytest.mark.parametrize(
    ("options", "calls"), [({"max_concurrency": 3}, 3), ({"concurrency_groups": {"io": 2}}, 1), ({"durable": True}, 1)]
)
@quiet(**ONE_NODE)
def test_an_actor_whose_threads_are_all_blocked_is_warned_of(cluster, options, calls):
    actor = started(Peer.options(**options).remote())
    other = started(Peer.remote())
    for _ in range(calls):
        ask(actor, other)
    ask(other, actor)
    time.sleep(5)
    assert len(logged(cluster)) == 1
    kill(actor, other)


@quiet(**ONE_NODE)
def test_an_async_actor_is_deadlocked_only_if_it_blocks_its_event_loop(cluster):
    @ftray.remote(num_cpus=0)
    class Server:
        async def awaits(self, me):
            return await me.answer.remote()

        async def blocks(self, me):
            return ftray.get(me.answer.remote())

        async def answer(self):
            return 1

    full = Server.options(max_concurrency=1).remote()
    assert "these waits form a cycle" in reason(full.awaits.remote(full), 5)
    assert not logged(cluster)
    server = Server.remote()
    assert "deadlock: Server.blocks" in reason(server.blocks.remote(server), 5)
    assert len(logged(cluster)) == 1
    kill(full, server)


@pytest.mark.parametrize("holder", ["task", "actor", "group"])
@quiet(**ONE_NODE)
def test_work_that_holds_the_only_device_and_waits_for_a_child_that_needs_it(cluster, holder):
    def parent():
        return ftray.get(named("child", resources=DEVICE))

    cluster.add_node(2, DEVICE)
    group = placement_group([DEVICE | {"CPU": 1}]) if holder == "group" else None
    if holder == "actor":
        ref = Peer.options(resources=DEVICE).remote().run.remote(parent)
    else:
        ref = named("parent", parent, resources=DEVICE, placement_group=group)
    time.sleep(5)
    (warning,) = logged(cluster)
    assert "child, queued" in warning and "holds 1 device" in warning
    cluster.add_node(1, DEVICE)
    assert ftray.get(ref) == 0
    if group is not None:
        remove_placement_group(group)


@quiet(**ONE_NODE)
def test_cycles_that_end_by_themselves_cause_no_warning(cluster):
    def slow():
        time.sleep(20)

    def in_background():
        thread = system.Thread(target=lambda: ftray.get(lone.answer.remote()))
        thread.start()
        slow()

    def parent(resources):
        return lambda: ftray.get(named("child", resources=resources))

    cluster.add_node(4, {"device": 2, "licence": 1})
    a, b, either, lone = (started(Peer.remote()) for _ in range(4))
    threaded = started(Peer.options(max_concurrency=2).remote())
    refs = [ask(a, b), ask(b, a, timeout=20)]
    refs += [threaded.run.remote(slow), ask(threaded, threaded)]
    refs += [either.run.remote(lambda: len(ftray.wait([either.answer.remote(), named("slow", slow)])))]
    refs += [lone.run.remote(in_background)]
    refs += [named("slow", slow, resources=DEVICE), named("parent", parent(DEVICE), resources=DEVICE)]
    refs += [named("timed", parent({"licence": 1}), resources={"licence": 1}, timeout_s=20, max_retries=0)]
    assert not [text for ref in refs if "deadlock" in (text := reason(ref))]
    ftray.wait(refs, num_returns=len(refs))
    assert not logged(cluster)
    kill(a, b, either, lone, threaded)


@quiet(**ONE_NODE)
def test_malformed_queries_are_refused(cluster):
    for what in ("wait_facts", "notice"):
        with pytest.raises(FtrayError, match=f"invalid arguments of {what}"):
            cluster.query(cluster.world.cluster.home, what, processes=7)


@ftray.remote
def load():
    return bytes(BLOCK)


@ftray.remote
def size(block):
    return len(block)


@simulated(nodes=1, store_bytes=10 * BLOCK)
def test_results_that_are_kept_after_they_were_read_cause_one_hint(cluster):
    blocks = []
    for _ in range(50):
        blocks.append(load.remote())
        ftray.get(size.remote(blocks[-1]))
    (hint,) = logged(cluster, "keeps their references")
    assert f"load (first called at {__file__}:" in hint


@simulated(store_bytes=10 * BLOCK, **ONE_NODE)
def test_results_that_wait_for_a_barrier_cause_no_hint(cluster):
    blocks = [load.remote() for _ in range(50)]
    ftray.wait(blocks, num_returns=len(blocks))
    for _ in range(2):
        ftray.get([size.remote(block) for block in reversed(blocks)])
    assert cluster.query(cluster.world.cluster.home, "status")["store"]["spilled_bytes_total"] > 30 * BLOCK
    assert not logged(cluster, "keeps their references")
