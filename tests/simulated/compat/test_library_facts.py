"""What the core does for Ray's libraries: retired actors, callbacks for freed objects, and facts about the cluster."""

from __future__ import annotations

import time

import pytest
from support.processes import wait_for_file, wait_until
from support.simulation import TIMEOUT_S, id_of, simulated

import ftray
from ftray.base import system
from ftray.compat.raylibs import cluster as cluster_facts
from ftray.compat.raylibs import large_values
from ftray.compat.raylibs.gcs_client import GcsClient
from ftray.compat.raylibs.process import ongoing_reconstructions
from ftray.compat.raylibs.serve import streams
from ftray.exceptions import ActorDiedError, UserCodeException
from ftray.experimental import internal_kv
from ftray.features.current_core import get_core
from ftray.util import placement_group, remove_placement_group
from ftray.worker.execution.generators import yield_results

SIZE = 200_000


@ftray.remote(num_cpus=1, max_restarts=-1, max_task_retries=-1)
class Padder:
    def __init__(self, padding):
        self.padding = padding

    def pad(self, data):
        return data + self.padding

    def pad_twice(self, data):
        yield data + self.padding
        yield data + self.padding * 2

    def wait_for(self, path):
        wait_for_file(path, TIMEOUT_S)


def retire(actor):
    core = get_core()
    with core.runtime.lock:
        core.actors.retirement.retire(actor._ftray_calls)


def wait_for_free_cpu():
    wait_until(lambda: ftray.available_resources().get("CPU") == 1, TIMEOUT_S, "the actor has ended")


@simulated(nodes=0)
def test_replacements_of_a_retired_actor_reconstruct_its_results_and_end_too(cluster):
    node = cluster.add_node(1)
    # The task needs the only CPU, so a replacement that waited for its rerun would deadlock.
    data = ftray.remote(lambda: b"a" * SIZE).remote()
    ftray.wait([data], fetch_local=False)
    actor = Padder.remote(ftray.put(b"b" * SIZE))
    results = [actor.pad.remote(data), actor.pad.remote(b"c"), *actor.pad_twice.remote(b"d")]
    ftray.wait(results, num_returns=4, fetch_local=False)
    retire(actor)
    wait_for_free_cpu()
    with pytest.raises(ActorDiedError, match="retired"):
        ftray.get(actor.pad.remote(b""))
    del actor, data
    summary = ftray.remote(num_cpus=0, resources={"reader": 1})(lambda value: (value[:1], len(value)))
    for _ in range(2):
        cluster.kill_node(node)
        node = cluster.add_node(1, resources={"reader": 1})
        assert ftray.get([summary.remote(each) for each in results]) == [
            (b"a", 2 * SIZE), (b"c", SIZE + 1), (b"d", SIZE + 1), (b"d", 2 * SIZE + 1),
        ]  # fmt: skip
        wait_for_free_cpu()


@simulated(cpus=1)
def test_a_retired_actor_finishes_its_calls(cluster, tmp_path):
    actor = Padder.remote(b"b")
    calls = [actor.wait_for.remote(tmp_path / "go"), actor.pad.remote(b"a")]
    retire(actor)
    time.sleep(2.0)
    (tmp_path / "go").touch()
    assert ftray.get(calls) == [None, b"ab"]
    wait_for_free_cpu()


@simulated(nodes=0)
def test_reconstructions_are_listed_with_their_labels_while_they_run(cluster):
    node = cluster.add_node(1)
    ref = ftray.remote(_labels={"stage": "read"})(lambda: bytes(SIZE)).remote()
    ftray.wait([ref], fetch_local=False)
    assert ongoing_reconstructions() == []
    cluster.kill_node(node)
    length = ftray.remote(len).remote(ref)
    wait_until(ongoing_reconstructions, TIMEOUT_S, "the task is resubmitted")
    assert [(task.labels, count) for task, count in ongoing_reconstructions()] == [({"stage": "read"}, 1)]
    cluster.add_node(1)
    assert ftray.get(length) == SIZE
    assert ongoing_reconstructions() == []


@simulated()
def test_the_callback_for_a_freed_object_waits_for_the_tasks_that_use_it(cluster, tmp_path):
    freed = []
    ref = ftray.put(bytes(SIZE))
    object_id = ref.binary()
    assert get_core().when_freed(object_id, freed.append)
    user = ftray.remote(lambda value: wait_for_file(tmp_path / "go", TIMEOUT_S)).options(max_retries=0).remote(ref)
    del ref
    time.sleep(2.0)
    assert not freed
    (tmp_path / "go").touch()
    ftray.get(user)
    wait_until(lambda: freed == [object_id], TIMEOUT_S, "the callback has run")
    assert not get_core().when_freed(object_id, freed.append)


@simulated()
def test_only_generators_of_a_listed_package_get_a_value_from_yield(cluster):
    @ftray.remote
    def echo():
        yield (yield "first")

    yield_results[__name__[:-1]] = lambda seconds: "another package"
    assert ftray.get(list(echo.remote())) == ["first", None]
    yield_results[__name__] = lambda seconds: seconds >= 0
    assert ftray.get(list(echo.remote())) == ["first", True]


@simulated(nodes=0)
def test_a_draining_node_is_reported_with_its_deadline(cluster, tmp_path):
    node = cluster.add_node(1)
    actor = Padder.options(max_restarts=0).remote(b"")
    ftray.get(actor.pad.remote(b""))
    assert cluster_facts.actors(str(actor._actor_id.hex()))["Address"]["NodeID"] == id_of(node)
    cluster.add_node(1)
    assert cluster_facts.get_draining_nodes() == {}
    deadline_ms = system.wall_time() * 1000 + 30_000
    cluster.begin_drain(node, deadline_s=30.0)
    assert cluster_facts.get_draining_nodes() == {id_of(node): pytest.approx(deadline_ms, abs=1000)}
    del actor
    cluster.wait_for_exit(node)
    wait_until(lambda: not cluster_facts.get_draining_nodes(), TIMEOUT_S, "the node has left")


@simulated()
def test_waiting_for_a_placement_group_can_be_cancelled(cluster):
    small = placement_group([{"CPU": 1}])
    large = placement_group([{"CPU": 100}])
    ready = small.ready()
    ftray.get(ready)
    ftray.cancel(ready)
    ftray.cancel(large.ready())
    remove_placement_group(small)
    remove_placement_group(large)


@simulated()
def test_retry_exceptions_applies_to_the_cause_of_a_user_code_exception(cluster):
    @ftray.remote(retry_exceptions=[KeyError])
    def fail_once(cause):
        if ftray.get_runtime_context().get_attempt_number() == 0:
            raise UserCodeException("a function failed") from cause

    ftray.get(fail_once.remote(KeyError()))
    with pytest.raises(UserCodeException):
        ftray.get(fail_once.remote(ValueError()))
    with pytest.raises(UserCodeException):
        ftray.get(ftray.remote(lambda: 1 / 0).remote())


@simulated()
def test_a_label_selector_keeps_a_child_out_of_a_capturing_placement_group(cluster):
    @ftray.remote(num_cpus=0)
    def group_id():
        return ftray.get_runtime_context().get_placement_group_id()

    @ftray.remote
    def parent():
        here = {"ray.io/node-id": ftray.get_runtime_context().get_node_id()}
        return ftray.get([group_id.remote(), group_id.options(label_selector=here).remote()])

    group = placement_group([{"CPU": 1}])
    inside = parent.options(placement_group=group, placement_group_capture_child_tasks=True)
    assert ftray.get(inside.remote()) == [group.id.hex(), None]
    remove_placement_group(group)


@simulated()
def test_a_background_thread_ends_its_actor_without_an_error(cluster, tmp_path):
    def leave():
        try:
            ftray.exit_actor()
        except SystemExit:  # the only exception that a thread does not report
            (tmp_path / "quiet").touch()

    actor = Padder.options(max_restarts=0).remote(b"")
    actor.__ray_call__.remote(lambda self: [thread := system.Thread(target=leave), thread.start(), thread.join()][1])
    wait_for_file(tmp_path / "quiet", TIMEOUT_S)
    with pytest.raises(ActorDiedError):
        ftray.get(actor.pad.remote(b""))


@ftray.remote
def yield_after(path, fails):
    yield "accepted"
    wait_for_file(path, TIMEOUT_S)
    if fails:
        raise KeyError("no answer")
    yield bytes(SIZE)


@pytest.mark.parametrize("fails", [False, True])
@simulated(nodes=1)
def test_a_reference_to_the_next_item_precedes_it_and_outlasts_its_generator(cluster, tmp_path, fails):
    generator = yield_after.remote(tmp_path / "go", fails)
    assert ftray.get(next(generator)) == "accepted"
    (ref,) = streams.get_next_ref_n(generator, 1)
    calls = []
    streams.on_ready(ref, lambda error: calls.append("cancelled"))()
    streams.on_ready(ref, calls.append)
    (tmp_path / "go").touch()
    assert wait_until(lambda: calls) == [None]
    streams.consume_next_ref_n(generator, 1)
    assert list(generator) == []
    del generator
    if fails:
        with pytest.raises(KeyError):
            ftray.get(ref)
    else:
        assert len(ftray.get(ref)) == SIZE


@simulated(nodes=2, cpus=2)
def test_each_nodes_free_resources_are_reported(cluster):
    actor = Padder.remote(b"")
    ftray.get(actor.pad.remote(b""))
    usage = GcsClient().get_all_resource_usage().resource_usage_data.batch
    assert sorted(x.resources_available["CPU"] for x in usage if x.resources_available.get("CPU")) == [1, 2]
    assert {x.node_id.hex() for x in usage} == {node["NodeID"] for node in ftray.nodes()}


@simulated(nodes=2, cpus=2)
def test_a_captured_child_takes_a_bundle_by_its_index_alone(cluster):
    def where(*_):
        return ftray.get_runtime_context().get_node_id()

    @ftray.remote
    def parent():
        actor = ftray.remote(type("Child", (), {"where": where})).options(placement_group_bundle_index=1).remote()
        return ftray.get([actor.where.remote(), ftray.remote(where).options(placement_group_bundle_index=1).remote()])

    group = placement_group([{"CPU": 2}, {"CPU": 2}], "STRICT_SPREAD")
    inside = {"placement_group": group, "placement_group_capture_child_tasks": True}
    found = ftray.get(parent.options(**inside, placement_group_bundle_index=0).remote(), timeout=TIMEOUT_S)
    assert found == [ftray.util.placement_group_table(group)["bundles_to_node_id"][1]] * 2
    remove_placement_group(group)


@simulated(nodes=0)
def test_a_value_in_parts_replaces_another_and_leaves_none_behind(cluster, monkeypatch):
    monkeypatch.setattr(large_values, "PART_BYTES", 10)
    client = GcsClient()
    steps = [(bytes(range(115)), 12), (b"x" * 11, 2), (b"x" * 11, 2), (b"small", 0), (large_values.MARK, 2)]
    for number, (value, parts) in enumerate(steps):
        assert client.internal_kv_put(b"key", value, True, b"serve") == (number == 0)
        assert client.internal_kv_put(b"key", bytes(50), False, b"serve") == 0
        assert client.internal_kv_get(b"key", b"serve") == value
        assert len(internal_kv._internal_kv_list(b"", namespace=large_values.PARTS)) == parts
    assert client.internal_kv_del(b"k", True, b"serve") == 1
    assert client.internal_kv_get(b"key", b"serve") is None
    assert internal_kv._internal_kv_list(b"", namespace=large_values.PARTS) == []
