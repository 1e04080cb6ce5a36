"""Ray's options and errors that need a cluster: accelerators, fallbacks, spilling, failed arguments, misuse."""

from __future__ import annotations

import pickle
from typing import Any

import pytest
from support.simulation import id_of, simulated

import ftray
from ftray import exceptions
from ftray.exceptions import ActorDiedError, TaskCancelledError, TaskError
from ftray.experimental import internal_kv as kv
from ftray.gcs.state import user_keys
from ftray.job_config import JobConfig
from ftray.util import ActorPool, placement_group
from ftray.util.scheduling_strategies import In, NodeAffinitySchedulingStrategy


@ftray.remote
def node_of(*_: Any) -> str:
    return ftray.get_runtime_context().get_node_id()


@ftray.remote
class Resident:
    def node(self, *_: Any) -> str:
        return ftray.get_runtime_context().get_node_id()

    def devices(self) -> dict[str, list[str]]:
        return ftray.get_runtime_context().get_accelerator_ids()


def devices(actor: Any, kind: str) -> list[str]:
    return ftray.get(actor.devices.remote())[kind]


@simulated(nodes=0)
def test_accelerators_are_exclusive_also_in_groups(cluster):
    cluster.add_node(2, resources={"TPU": 4, "HPU": 1})
    first = Resident.options(resources={"TPU": 1, "HPU": 0.5}).remote()
    assert (devices(first, "TPU"), devices(first, "HPU"), devices(first, "NPU")) == (["0"], ["0"], [])
    group = placement_group([{"TPU": 1}, {"TPU": 2}])
    inside = [
        Resident.options(resources={"TPU": 1}, placement_group=group, placement_group_bundle_index=index).remote()
        for index in (1, 0, 1)
    ]
    assert sorted(each for actor in inside for each in devices(actor, "TPU")) == ["1", "2", "3"]
    ftray.kill(first)
    ftray.util.remove_placement_group(group)
    task = ftray.remote(resources={"TPU": 4})(lambda: ftray.get_runtime_context().get_accelerator_ids()["TPU"])
    assert ftray.get(task.remote()) == ["0", "1", "2", "3"]
    assert ftray.get(task.options(resources={"TPU": 1}).remote()) == ["0"]


@simulated(nodes=0)
def test_the_first_selector_that_a_node_serves_is_used(cluster):
    _, b = (id_of(cluster.add_node(1, labels={"zone": zone})) for zone in "ab")
    fallbacks = [{"label_selector": {"zone": zone}} for zone in "dba"]
    options = {"label_selector": {"zone": "c"}, "fallback_strategy": fallbacks}
    assert ftray.get([node_of.options(**options).remote(), Resident.options(**options).remote().node.remote()]) == [
        b,
        b,
    ]


@simulated(nodes=0)
def test_work_spills_from_its_node_only_while_that_is_busy(cluster):
    a, b = (id_of(cluster.add_node(1)) for _ in range(2))
    near_b = {"num_cpus": 1, "scheduling_strategy": NodeAffinitySchedulingStrategy(b, True, _spill_on_unavailable=True)}
    assert ftray.get(node_of.options(**near_b).remote()) == b
    holder = Resident.options(**near_b).remote()
    assert ftray.get(holder.node.remote()) == b
    assert ftray.get(node_of.options(**near_b).remote(), timeout=20) == a
    assert ftray.get(Resident.options(**near_b).remote().node.remote(), timeout=20) == a


@simulated()
def test_a_failed_argument_is_a_task_error_of_its_own_type(cluster):
    dead = Resident.remote()
    live = Resident.remote()
    ftray.kill(dead)
    cancelled = node_of.options(num_cpus=99).remote()
    ftray.cancel(cancelled)
    for argument, kind in ((dead.node.remote(), ActorDiedError), (cancelled, TaskCancelledError)):
        borrowed = ftray.remote(lambda refs: [node_of.remote(refs[0])]).remote([argument])
        for ref in (live.node.remote(argument), node_of.remote(node_of.remote(argument)), ftray.get(borrowed)[0]):
            with pytest.raises(kind, match="one of its arguments failed") as error:
                ftray.get(ref)
            assert isinstance(error.value, TaskError)
            assert type(error.value.cause) is kind
        with pytest.raises(kind) as error:
            ftray.get(argument)
        assert not isinstance(error.value, TaskError)
    pool = ActorPool([live])
    pool.submit(lambda actor, value: actor.node.remote(value), dead.node.remote())
    with pytest.raises(TaskError):
        pool.get_next()
    assert pool.has_free()


@simulated(nodes=0)
def test_the_heads_bound_the_key_value_store(cluster):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(user_keys, "TOTAL_BYTES_MAX", 100_000)
        kv._internal_kv_put("first", bytes(60_000))
        kv._internal_kv_put("first", bytes(70_000))
        with pytest.raises(exceptions.KeyValueStoreFullError, match="Delete keys"):
            kv._internal_kv_put("second", bytes(60_000))
        assert kv._internal_kv_del("first") == 1
        assert not kv._internal_kv_put("second", bytes(60_000))


def test_misuse_is_caught_as_ftrays_type_and_as_rays() -> None:
    """The second type of each row is what Ray 2.60 raises."""
    with ftray.init(local_mode=True):
        ref = ftray.put(1)
        placement_group([{"CPU": 1}], name="taken")
        for call, ours, rays in (
            (lambda: ftray.init(nonsense=1), TypeError, RuntimeError),
            (lambda: ftray.remote(3), TypeError, AssertionError),
            (lambda: ftray.remote(len, num_cpus=1), TypeError, AssertionError),
            (lambda: ftray.method(nonsense=1), TypeError, AssertionError),
            (lambda: node_of.options(nonsense=1), TypeError, ValueError),
            (lambda: node_of.options(retry_exceptions=[3]), TypeError, ValueError),
            (lambda: node_of.options(scheduling_strategy=3), ValueError, TypeError),
            (lambda: Resident.options(name=""), TypeError, ValueError),
            (lambda: ftray.get(1), TypeError, ValueError),
            (lambda: ftray.get(ref, timeout="a"), TypeError, ValueError),
            (lambda: ftray.kill(ref), TypeError, ValueError),
            (lambda: ftray.get_actor(3), ValueError, TypeError),
            (ftray.exit_actor, RuntimeError, TypeError),
            (lambda: In(1), TypeError, ValueError),
            (lambda: placement_group([{"CPU": 1}], name="taken"), ValueError, exceptions.RaySystemError),
            (lambda: ftray.get(ftray.remote(lambda: ftray.kill(1)).remote()), TypeError, ValueError),
        ):
            with pytest.raises(ours) as error:
                call()
            assert isinstance(error.value, rays)
            assert ours.__name__ in type(error.value).__name__
            assert isinstance(pickle.loads(pickle.dumps(error.value)), rays)
        assert ftray.get(object_refs=ftray.wait(ray_waitables=[ref])[0]) == [1]
    with pytest.raises(exceptions.RaySystemError):
        ftray.nodes()


def test_actors_of_a_job_may_be_detached_by_default() -> None:
    with ftray.init(local_mode=True, job_config=JobConfig(default_actor_lifetime="detached")):
        Resident.options(name="kept").remote()
        Resident.options(name="dropped", lifetime="non_detached").remote()
        ftray.available_resources()  # waits for released handles
        assert ftray.list_named_actors() == ["kept"]
