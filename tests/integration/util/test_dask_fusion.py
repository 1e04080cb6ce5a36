"""Joining the steps of Dask's collections."""

from __future__ import annotations

import math
import operator
import pickle
import random

import numpy as np
import pytest

import ftray

pytest.importorskip("dask")
import dask
import dask.array as da
from dask.callbacks import Callback
from dask.core import flatten

from ftray.util.dask import ftray_dask_get
from ftray.util.dask.annotations import Annotations, _most
from ftray.util.dask.compiler import Compiler
from ftray.util.dask.fusion import fuse, may_fuse
from ftray.util.dask.graph import needed_nodes, order_of
from ftray.util.dask.programs import run_program

SESSION = {"num_cpus": 2}
pytestmark = pytest.mark.heavy


def fused(dsk, wanted, cpus=2, apart=(), block_bytes=math.inf):
    graph = needed_nodes(dsk, wanted, {}.get, False)
    compiler = Compiler(graph, True, lambda *_: None)
    for key, node in list(graph.items()):
        if node.run is not None:
            compiler.compile(key, node)
    kinds = {key: key[0] in apart for key, node in graph.items() if may_fuse(key, node)}
    fuse(graph, wanted, kinds, lambda: cpus, block_bytes)
    return graph


def evaluate(graph):
    """Passes values by pickle, as the store does."""
    values = {}
    for key in order_of(graph):
        node = graph[key]
        if node.target is not None:
            values[key] = values[node.target]
        elif node.run is not None:
            outputs = run_program(node.program, [pickle.loads(values[need]) for need in node.needs])
            values.update(zip((key, *node.pieces), map(pickle.dumps, outputs), strict=True))
    return {key: pickle.loads(value) for key, value in values.items()}


def tasks_in(graph):
    return [key for key, node in graph.items() if node.run is not None]


def mix(*values):
    return [hash((repr(values), i)) for i in range(4)]


def diamonds(width):
    dsk = {("total", 0): (mix, *(("join", i) for i in range(width)))}
    for i in range(width):
        dsk |= {("load", i): (mix, i), ("left", i): (mix, ("load", i)), ("right", i): (mix, ("load", i), 1)}
        dsk["join", i] = (mix, ("left", i), ("right", i))
    return dsk


def test_the_steps_of_a_partition_become_one_task():
    assert set(fused(diamonds(2), [("total", 0)])) == {("total", 0), ("join", 0), ("join", 1)}


def test_branches_stay_apart_while_cpus_would_idle():
    assert len(fused(diamonds(2), [("total", 0)], cpus=3)) == 9


def test_requested_keys_and_tasks_with_other_options_stay_apart():
    assert {("load", 0), ("left", 0)} < set(fused(diamonds(2), [("total", 0), ("left", 0)]))
    assert {("load", 0), ("left", 0)} < set(fused(diamonds(2), [("total", 0)], apart={"left"}))


def test_a_result_that_is_only_cut_is_returned_in_pieces():
    dsk = {("load", 0): (mix, 0), **{("cut", i): (operator.getitem, ("load", 0), i) for i in range(3)}}
    graph = fused(dsk, [("cut", i) for i in range(3)])
    assert [evaluate(graph)["cut", i] for i in range(3)] == mix(0)[:3]
    assert len(tasks_in(graph)) == 1
    assert ("load", 0) not in graph


def test_the_columns_of_a_partition_stay_with_the_steps_that_read_them():
    dsk = {("load", 0): (mix, 0), ("join", 0): (mix, ("left", 0), ("right", 0))}
    dsk |= {(name, 0): (operator.getitem, ("load", 0), number) for number, name in enumerate(["left", "right"])}
    assert len(fused(dsk, [("join", 0)], cpus=1)) == 1


def test_the_edges_of_a_block_are_cut_by_its_own_task():
    array = da.ones((40, 40), chunks=10).map_blocks(bump).map_overlap(bump, depth=1, boundary="none")
    dsk = dict(array.dask)
    graph = fused(dsk, list(flatten(array.__dask_keys__())))
    assert len(tasks_in(graph)) == 2 * 16


def bump(block):
    block += 1
    return block


def test_a_block_that_is_changed_in_place_stays_as_it_was_for_its_other_readers():
    dsk = {("load", 0): (np.zeros, 3), ("view", 0): (operator.getitem, ("load", 0), slice(None))}
    dsk |= {("left", 0): (bump, ("view", 0)), ("right", 0): (bump, ("load", 0))}
    dsk["join", 0] = (np.stack, [("left", 0), ("right", 0), ("load", 0)])
    graph = fused(dsk, [("join", 0)], cpus=1)
    assert len(graph) == 1
    assert evaluate(graph)["join", 0][:, 0].tolist() == [1, 1, 0]


def symmetric_sum(step=np.negative):
    array = da.ones((60, 60), chunks=2).map_blocks(step)
    total = (array + array.T).sum()
    return dict(total.dask), total.__dask_keys__()


def test_small_blocks_share_tasks():
    dsk, wanted = symmetric_sum()
    graph = fused(dsk, wanted, block_bytes=32)
    assert 6 <= len(tasks_in(graph)) < len(tasks_in(fused(dsk, wanted))) / 10
    assert evaluate(graph)[wanted[0]] == -2 * 60 * 60


def test_large_blocks_and_the_users_code_do_not_share_tasks():
    dsk, wanted = symmetric_sum()
    assert len(tasks_in(fused(dsk, wanted, block_bytes=20 * 2**20))) == len(tasks_in(fused(dsk, wanted)))
    dsk, wanted = symmetric_sum(bump)
    assert len(tasks_in(fused(dsk, wanted, block_bytes=32))) > 30 * 30


def test_a_narrow_graph_keeps_its_parallelism():
    dsk = {("step0", i): (max, i, 0) for i in range(8)}
    for layer in range(1, 200):
        before = f"step{layer - 1}"
        dsk |= {(f"step{layer}", i): (max, (before, i), (before, (i + 1) % 8)) for i in range(8)}
    assert len(tasks_in(fused(dsk, [("step199", i) for i in range(8)], cpus=8, block_bytes=8))) == len(dsk)


@pytest.mark.parametrize("seed", range(4))
def test_random_graphs_keep_their_values(seed):
    rng = random.Random(seed)
    for _ in range(50):
        dsk = {}
        lists = []
        width_max = rng.choice((4, 60))
        for layer in "abcdef":
            cuts = bool(lists) and rng.random() < 0.3
            earlier = list(dsk)
            source = rng.choice(lists) if cuts else None
            for i in range(rng.randint(1, width_max)):
                pool = [key for key in earlier if key[1] == i or rng.random() < 0.1]
                needs = rng.sample(pool, min(len(pool), rng.randint(0, 2)))
                if cuts:
                    dsk[layer, i] = (operator.getitem, source, i % 4)
                elif needs and rng.random() < 0.1:
                    dsk[layer, i] = needs[0]
                else:
                    dsk[layer, i] = (mix, i, *needs) if rng.random() < 0.3 else (list, [i, 1, 2, (repr, needs)])
                    lists.append((layer, i))
        wanted = rng.sample(list(dsk), len(dsk) // 3)
        values = evaluate(fused(dsk, wanted, rng.randint(1, 3), rng.sample("abcdef", 2), rng.choice((8, math.inf))))
        assert tuple(values[key] for key in wanted) == dask.get(dsk, wanted)


def test_the_priority_annotation_becomes_the_option():
    with dask.annotate(priority=lambda key: key[1] + 1):
        array = da.ones(2, chunks=1)
    graph = needed_nodes(dict(array.dask), array.__dask_keys__(), {}.get, False)
    annotations = Annotations(array.dask, False)
    assert [annotations.of(key, graph[key]) for key in array.__dask_keys__()] == [{"priority": 1}, {"priority": 2}]


def task_id(*_):
    return ftray.get_runtime_context().get_task_id()


@pytest.mark.usefixtures("session")
def test_only_callbacks_that_watch_each_task_prevent_it():
    dsk = {("a", 0): (task_id,), ("b", 0): (lambda first: first == task_id(), ("a", 0))}
    assert ftray_dask_get(dsk, ("b", 0))
    with Callback(pretask=lambda *_: None):
        assert not ftray_dask_get(dsk, ("b", 0))


@pytest.mark.usefixtures("session")
def test_an_error_names_the_step_that_failed():
    with pytest.raises(ZeroDivisionError) as caught:
        ftray_dask_get({("a", 0): (operator.truediv, 1, 0), ("b", 0): (str, ("a", 0))}, ("b", 0))
    assert [note for note in caught.value.__notes__ if "Dask task" in note and "\n" not in note] == [
        "in the Dask task ('a', 0)"
    ]


@pytest.mark.usefixtures("session")
def test_a_rechunked_array_is_unchanged():
    values = np.arange(640.0 * 640).reshape(640, 640)
    array = (da.from_array(values, chunks=(64, 640)) + 1).rechunk((640, 64), threshold=64)
    assert np.array_equal(array.compute(scheduler=ftray_dask_get), values + 1)


def test_fused_steps_get_the_fewest_retries_and_one_environment():
    merged = _most({"max_retries": 0, "num_cpus": 1}, {"max_retries": -1, "num_cpus": 2})
    assert merged == {"max_retries": 0, "num_cpus": 2}
    first, second = ({"runtime_env": {"env_vars": {"RATE": rate}}} for rate in "12")
    assert _most(first, first) == first
    with pytest.raises(ValueError, match="runtime_env: compute them with optimize_graph=False"):
        _most(first, second)
