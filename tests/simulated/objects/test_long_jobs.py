"""What a long job has dropped is given back, and what it still needs is not."""

from __future__ import annotations

import gc
import time

import pytest
from support.processes import wait_until
from support.simulation import simulated

import ftray
from ftray.base import system
from ftray.compat.patches.arguments import accept_large_functions
from ftray.exceptions import ObjectReconstructionFailedLineageEvictedError
from ftray.features.current_core import get_core
from ftray.owner.shell.rpc import code_parts, function_table
from ftray.worker.execution import functions

pytestmark = pytest.mark.heavy

LIMIT_S = 60.0
THERE = {"resources": {"place": 1}, "num_cpus": 0}


def add_place(cluster):
    return cluster.add_node(1, resources={"place": 100})


@ftray.remote(**THERE)
def step(state, batch, size=150_000):
    return (1 if state is None else state[0] + 1), bytes(size)


def run_loop(cluster, size):
    node = add_place(cluster)
    state = None
    for _ in range(25):
        state = step.remote(state, ftray.put(bytes(200_000)), size)
        ftray.wait([state], fetch_local=False)
    assert len(get_core().runtime.entries) < 13
    wait_until(lambda: not any(kept.waiters for kept in get_core().objects.copies.kept.values()))
    cluster.kill_node(node)
    add_place(cluster)
    return ftray.get(state, timeout=LIMIT_S)[0]


@simulated(settings={"lineage_bytes_max": 2_000_000})
def test_a_loop_whose_lineage_was_evicted_survives_its_node(cluster):
    assert run_loop(cluster, 150_000) == 25


@simulated(settings={"lineage_bytes_max": 2_000_000})
def test_a_loop_with_too_large_a_state_says_why_it_does_not(cluster):
    with pytest.raises(ObjectReconstructionFailedLineageEvictedError, match="including the arguments"):
        run_loop(cluster, 900_000)


# --- functions --------------------------------------------------------------------------------------------------------


def release_at_once():
    """The body runs in a process of its own."""
    function_table.PERMANENT_BYTES = 0
    function_table.RELEASE_BYTES = 1
    functions.CHECK_BYTES = 1


def exported():
    core = get_core()
    found = []
    with core.runtime.lock:
        core.functions.list_exported(found.append)
        core.runtime.flush()
    wait_until(lambda: found)
    return len(found[0])


def constant(value, **options):
    return ftray.remote(lambda: value).options(name="constant", **options)


@simulated(cpus=1)
def test_dropped_functions_leave_the_gcs_and_the_worker(cluster):
    release_at_once()
    count = ftray.remote(lambda: len(get_core().execution.functions.loaded))
    for value in range(10):
        assert ftray.get(constant(value).remote()) == value
    wait_until(lambda: ftray.get(count.remote()) == 1 and exported() == 1)


@simulated(settings={"value_bytes_max": 100_000})
def test_code_above_the_limit_of_a_value_is_stored_and_released_in_parts(cluster):
    release_at_once()
    accept_large_functions(function_table)
    code_parts.PART_BYTES = 50_000
    weights = bytes(range(251)) * 900
    function = constant(weights)
    assert ftray.get(function.remote()) == weights
    assert exported() == 6
    del function
    small = constant(1)
    wait_until(lambda: ftray.get(small.remote()) and exported() == 1)

    model = ftray.remote(max_restarts=1, max_task_retries=1)(type("Model", (), {"read": lambda self: weights})).remote()
    assert ftray.get(model.read.remote()) == weights
    ftray.kill(model, no_restart=False)
    assert ftray.get(model.read.remote()) == weights


@pytest.mark.parametrize("work_s", [0, 0.005], ids=["short", "worth a copy after a loss"])
@simulated()
def test_lineage_keeps_a_dropped_function(cluster, work_s):
    release_at_once()
    node = add_place(cluster)
    result = ftray.remote(lambda: time.sleep(work_s) or bytes(200_000)).options(name="variant", **THERE).remote()
    ftray.wait([result], fetch_local=False)
    time.sleep(5)
    assert exported() == 1
    cluster.kill_node(node)
    add_place(cluster)
    assert len(ftray.get(result, timeout=LIMIT_S)) == 200_000
    del result
    wait_until(lambda: not exported())


@simulated()
def test_a_class_stays_for_its_actors(cluster):
    release_at_once()

    def make(value, **options):
        return ftray.remote(type("Actor", (), {"get": lambda self: value})).options(max_restarts=1, **options).remote()

    owned = make(1)
    detached = make(2, lifetime="detached")
    assert ftray.get([owned.get.remote(), detached.get.remote()]) == [1, 2]
    time.sleep(1)
    gc.collect()
    time.sleep(5)
    assert exported() == 2
    del owned
    wait_until(lambda: exported() == 1)
    ftray.kill(detached)


# --- workers ----------------------------------------------------------------------------------------------------------


@simulated(settings={"idle_worker_kill_ms": 1_000})
def test_a_large_idle_owner_is_replaced_unless_its_globals_hold_references(cluster):
    from ftray.raylet.memory.node import idle_owners

    idle_owners.LARGE_BYTES = 0

    @ftray.remote
    def make(caches):
        ref = ftray.put("kept")
        get_core().cache = ref if caches else None
        return ftray.get_runtime_context().get_node_id(), system.getpid(), [ref]

    leaves = ftray.get(make.remote(False))
    stays = ftray.get(make.options(name="other").remote(True))
    assert leaves[:2] != stays[:2]
    wait_until(lambda: cluster.process(*leaves[:2]) is None)
    time.sleep(10)
    assert cluster.process(*stays[:2]) is not None
    assert ftray.get(leaves[2] + stays[2]) == ["kept", "kept"]
    cluster.process(*stays[:2]).send_signal(9)
