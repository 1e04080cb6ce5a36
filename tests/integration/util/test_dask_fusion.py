"""Joining the steps of Dask's collections."""

from __future__ import annotations

import operator
import random

import numpy as np
import pytest

import ftray

pytest.importorskip("dask")
import dask
import dask.array as da
from dask.callbacks import Callback

from ftray.util.dask import ftray_dask_get
from ftray.util.dask.annotations import Annotations, _most
from ftray.util.dask.fusion import Fused, fuse, may_fuse
from ftray.util.dask.graph import nodes_of, order_of
from ftray.util.dask.scheduler import _needed, run_fused, run_node

SESSION = {"num_cpus": 2}
pytestmark = pytest.mark.heavy


def fused(dsk, wanted, cpus=2, apart=()):
    graph = _needed(nodes_of(dsk), wanted)
    fuse(graph, wanted, {key: key[0] in apart for key, node in graph.items() if may_fuse(key, node)}, cpus)
    return graph


def evaluate(graph):
    values = {}
    pieces = {}
    for key in order_of(graph):
        node = graph[key]
        inputs = [values[need] for need in node.needs]
        if node.is_piece:
            values[key] = pieces.pop(key)
        elif not isinstance(node.run, Fused):
            values[key] = run_node(key, node.run, node.needs, *inputs)
        elif node.run.pieces:
            values[key], *made = run_fused(node.run, node.needs, *inputs)
            pieces.update(zip(node.run.pieces, made, strict=True))
        else:
            values[key] = run_fused(node.run, node.needs, *inputs)
    return values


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
    assert all(graph["cut", i].is_piece for i in range(3))


@pytest.mark.parametrize("seed", range(4))
def test_random_graphs_keep_their_values(seed):
    rng = random.Random(seed)
    for _ in range(50):
        dsk = {}
        lists = []
        for layer in "abcdef":
            cuts = bool(lists) and rng.random() < 0.3
            earlier = list(dsk)
            source = rng.choice(lists) if cuts else None
            for i in range(rng.randint(1, 4)):
                pool = [key for key in earlier if key[1] == i or rng.random() < 0.1]
                needs = rng.sample(pool, min(len(pool), rng.randint(0, 2)))
                dsk[layer, i] = (operator.getitem, source, i) if cuts else (mix, i, *needs)
                lists += [] if cuts else [(layer, i)]
        wanted = rng.sample(list(dsk), 3)
        values = evaluate(fused(dsk, wanted, cpus=rng.randint(1, 3)))
        assert tuple(values[key] for key in wanted) == dask.get(dsk, wanted)


def test_the_priority_annotation_becomes_the_option():
    with dask.annotate(priority=lambda key: key[1] + 1):
        array = da.ones(2, chunks=1)
    graph = _needed(nodes_of(dict(array.dask)), array.__dask_keys__())
    annotations = Annotations(array.dask)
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
