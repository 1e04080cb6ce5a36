"""Surveys of given facts: which cycles are deadlocks, whom a survey asks, and what it says."""

from __future__ import annotations

import pytest

from ftray.base.wire.placement import Where
from ftray.base.wire.usage import Launchable
from ftray.base.wire.wait_queries import (
    Holder,
    NodeFacts,
    Notice,
    Process,
    ProcessFacts,
    Request,
    ResourceFacts,
    SlotFacts,
    WaitFacts,
    Work,
    WorkFacts,
)
from ftray.gcs.state.tables import NodeRecord
from ftray.owner.shell.objects.wait_watch import Notices
from ftray.raylet.waits.survey import Survey

JOB = b"job0"
GPU = {"GPU": 1.0}


def process(number):
    return Process(b"node%d" % number, b"worker%d" % number)


def blocked(number, awaited):
    """A process whose running task waits for work that it owns."""
    task_id = b"running%d" % number
    wait = WaitFacts(1, task_id, f"f{number}", JOB, "get", [Work(awaited.task_id, process(number))], 1, 9.0, False, "")
    worker_id = process(number).worker_id
    return ProcessFacts(worker_id, number, running=[task_id], running_names=[wait.name], waits=[wait], work=[awaited])


def ring(size):
    """Actors on their own nodes, each of which waits for a call to the next."""
    nodes = {}
    for number in range(size):
        actor = blocked(number, WorkFacts(b"call%d" % number, "answer", "queued", worker=process((number + 1) % size)))
        actor.slots = {"": SlotFacts(1)}
        nodes[process(number).node_id] = NodeFacts([actor])
    return nodes


def parent_with_gpu(held=1.0, wanted=1.0, where=None):
    request = Request((("GPU", wanted),), where, JOB, b"node0", b"worker0")
    holder = Holder(1, {"GPU": held}, JOB, is_blocked=True, worker_id=b"worker0", pid=7)
    parent = blocked(0, WorkFacts(b"call0", "child", "queued", request=request))
    return {b"node0": NodeFacts([parent], ResourceFacts(GPU, holders=[holder]))}


def run(nodes, later=None):
    """Returns the finished survey and the nodes that it has asked. `later` has the facts of the second snapshot."""
    survey = Survey([Work(b"call0", process(0))])
    first = survey.snapshot
    asked = set()
    while (needs := survey.advance()) is not None:
        facts = nodes if survey.snapshot is first else later or nodes
        asked.update(needs.nodes)
        for node_id in needs.nodes:
            if facts[node_id] is not None:
                survey.snapshot.add_facts(node_id, facts[node_id])
        if needs.records:
            survey.snapshot.add_records(NodeRecord(node_id, "", GPU, {}, 0, "", 0) for node_id in facts)
    return survey, asked


@pytest.mark.parametrize("size", [1, 2, 30])
def test_a_ring_is_one_deadlock_and_only_its_nodes_are_asked(size):
    survey, asked = run(ring(size) | {b"other": NodeFacts()})
    (deadlock,) = survey.deadlocks
    assert len(deadlock.waits) == len(asked) == size
    assert survey.explanations[0][1:] == deadlock.lines


@pytest.mark.parametrize(("field", "value"), [("has_timeout", True), ("age_s", 0.01), ("group", None), ("needed", 0)])
def test_one_wait_that_can_end_or_stops_no_call_breaks_the_ring(field, value):
    nodes = ring(3)
    setattr(nodes[b"node1"].processes[0].waits[0], field, value)
    assert not run(nodes)[0].deadlocks


@pytest.mark.parametrize(("field", "value"), [("slots", {"": SlotFacts(2)}), ("ended", [b"call0"])])
def test_a_free_thread_or_a_reply_in_transit_breaks_the_ring(field, value):
    nodes = ring(3)
    setattr(nodes[b"node1"].processes[0], field, value)
    assert not run(nodes)[0].deadlocks


def test_a_cycle_of_different_waits_in_each_snapshot_is_no_deadlock():
    later = ring(2)
    later[b"node1"].processes[0].waits[0].number += 1
    assert not run(ring(2), later)[0].deadlocks


@pytest.mark.parametrize(("held", "wanted", "is_deadlock"), [(1, 1, True), (0.7, 0.3, False), (0.7, 0.31, True)])
def test_a_child_is_stuck_if_its_parent_leaves_too_little(held, wanted, is_deadlock):
    assert bool(run(parent_with_gpu(held, wanted))[0].deadlocks) == is_deadlock


def test_a_node_that_is_silent_or_can_be_launched_may_serve_the_child():
    assert not run(parent_with_gpu() | {b"silent": None})[0].deadlocks
    assert run(parent_with_gpu(where=Where(b"node0")) | {b"silent": None})[0].deadlocks
    nodes = parent_with_gpu()
    nodes[b"node0"].resources.launchable = (Launchable("large", GPU, {}),)
    assert not run(nodes)[0].deadlocks


def test_an_idle_actor_of_another_job_is_named_and_is_no_deadlock():
    model = Holder(1, GPU, b"\0\0\0\2", actor_id=b"actor", actor_class="Model\x1b[2J", pid=9)
    survey, _ = run(parent_with_gpu() | {b"node1": NodeFacts([], ResourceFacts(GPU, holders=[model]))})
    assert not survey.deadlocks
    assert survey.explanations[0][-1].endswith(r"actor Model\x1b[2J (pid 9) of another job (00000002) holds 1 GPU")


def test_the_reasons_of_the_node_and_the_owner_are_passed_on_unchanged():
    nodes = parent_with_gpu(held=0)
    nodes[b"node0"].resources.reasons = [(b"worker0", 1, "for another class"), (b"worker0", 0, "it is reserved")]
    assert run(nodes)[0].explanations == [["child, queued", f"on node {b'node0'.hex()}: it is reserved"]]
    nodes[b"node0"].processes[0].work = [WorkFacts(b"call0", "child", "waits until results are read")]
    assert run(nodes)[0].explanations == [["child, which waits until results are read"]]


def test_a_driver_prints_each_problem_once_and_similar_ones_after_a_pause():
    notices = Notices()
    assert notices.is_new(Notice("", "ring", ["a", "b"]), 0)
    assert not notices.is_new(Notice("", "ring", ["c"]), 1)
    assert notices.is_new(Notice("", "device", ["d"]), 1)
    assert not notices.is_new(Notice("", "ring", ["b", "e"]), 1_000)
    assert notices.is_new(Notice("", "ring", ["f"]), 1_000)
