"""Shuffles of packed rows give exactly the partitions that Dask's own tasks give."""

from __future__ import annotations

import os
from decimal import Decimal

import numpy as np
import pytest

pytest.importorskip("dask.dataframe")
import dask
import dask.dataframe as dd
import pandas as pd
import pyarrow as pa

from ftray.base.serialization.codec import deserialize, serialize
from ftray.util.dask import ftray_dask_get, scheduler
from ftray.util.dask.packed_rows import pack_groups, unpacked

SESSION = {"num_cpus": 2}
pytestmark = pytest.mark.heavy

TIMES = pd.to_datetime(["2021-10-31 00:30", None, "2021-10-31 01:30"])
PACKED_COLUMNS = [
    np.array([True, False, True]),
    np.array([-1, 0, 127], "int8"),
    np.array([2**64 - 1, 0, 1], "uint64"),
    np.array([np.nan, -0.0, np.inf], "float32"),
    TIMES.as_unit("s").array,
    TIMES.as_unit("ms").tz_localize("UTC").tz_convert("Europe/Berlin").array,
    (TIMES - TIMES[0]).array,
    pd.array(["", None, "ü"], "string[pyarrow]"),
    pd.array(["a", None, "b"], pd.ArrowDtype(pa.string())),
    pd.array([True, None, False], "bool[pyarrow]"),
    pd.array([Decimal("1.5"), None, Decimal(2)], pd.ArrowDtype(pa.decimal128(5, 2))),
    pd.array([2**62 + 1, None, 0], "Int64"),
    pd.array([True, None, False], "boolean"),
    pd.arrays.FloatingArray(np.array([np.nan, 1.0, 2.0]), np.array([False, True, False])),
    pd.Categorical(["b", None, "a"], ["unused", "b", "a"], ordered=True),
]
NUMBERS = np.random.default_rng(0).choice([0, 1, 3], 30)


@pytest.mark.parametrize("column", PACKED_COLUMNS, ids=lambda column: str(column.dtype))
def test_packed_rows_come_back_exactly(column):
    values = column.take(np.arange(30) % 3)
    frame = pd.DataFrame({"a": values, 7: np.arange(30), "b": values}).set_axis(["a", 7, "a"], axis=1)
    if not isinstance(values, pd.Categorical):
        frame.index = pd.Index(values, name="place")
    pieces = deserialize(serialize(pack_groups(frame, NUMBERS, 5, False)).to_bytes())
    for groups in ([1], [2], [3, 0, 1]):
        (found,) = unpacked(pieces[group] for group in groups)
        rows = np.concatenate([np.flatnonzero(group == NUMBERS) for group in groups])
        pd.testing.assert_frame_equal(found, frame.take(rows), check_exact=True)
        found.iloc[:, 1] = 0


class OwnFrame(pd.DataFrame):
    pass


def with_attrs(frame):
    frame.attrs["unit"] = "m"
    return frame


@pytest.mark.parametrize(
    "change",
    [
        OwnFrame,
        with_attrs,
        lambda frame: frame.astype(object),
        lambda frame: frame.astype(complex),
        lambda frame: frame.astype("Sparse[int]"),
        lambda frame: frame.set_flags(allows_duplicate_labels=False),
        lambda frame: frame.set_index("a", append=True, drop=False),
        lambda frame: frame.set_axis(pd.date_range("2000", periods=3)),
    ],
)
def test_a_frame_that_would_change_is_not_packed(change):
    frame = pd.DataFrame({"a": [1, 2, 3]}, [5, 1, 2])
    assert pack_groups(frame, [0, 0, 1], 2, False)
    assert pack_groups(change(frame), [0, 0, 1], 2, False) is None


def make_frame(change=lambda part, number: part):
    def make_part(number):
        keys = np.random.default_rng(number).integers(0, 30, 0 if number == 2 else 40)
        part = pd.DataFrame({"key": keys, "x": np.arange(len(keys)) + 100 * number, "text": keys.astype(str)})
        return change(part.set_axis(pd.Index(keys * 3, name="place")), number)

    return dd.from_map(make_part, range(5), meta=make_part(2), enforce_metadata=False)


def with_unequal_partitions():
    dtypes = ["int64", "int64", "int64", "float32", "complex128"]
    return make_frame(lambda part, number: part.astype({"x": dtypes[number], "text": "category"}))


OPERATIONS = {
    "stages": lambda: make_frame().shuffle("key", max_branch=3),
    "new index": lambda: make_frame().shuffle("key", ignore_index=True, max_branch=3),
    "more partitions": lambda: make_frame().shuffle("key", npartitions=7, max_branch=3),
    "empty partitions": lambda: make_frame().assign(key=1).shuffle("key"),
    "some partitions": lambda: make_frame().shuffle("key").partitions[[3, 1]],
    "fewer partitions": lambda: make_frame().shuffle("key").repartition(npartitions=2),
    "unequal partitions": lambda: with_unequal_partitions().shuffle("key"),
    "join and shuffle": lambda: make_frame().merge(make_frame()[["key"]], on="key").shuffle("x"),
    "set_index": lambda: make_frame().set_index("key", divisions=[0, 5, 10, 15, 20, 30]),
}


def partitions_of(frame, get=ftray_dask_get):
    frame = frame.optimize()
    return get(dict(frame.dask), frame.__dask_keys__())


@pytest.fixture
def steps(monkeypatch):
    """The class of each step that has run."""
    found = []
    order_of = scheduler.order_of

    def record(graph):
        found.extend(type(step.run).__name__ for node in graph.values() for step in getattr(node.run, "steps", [node]))
        return order_of(graph)

    monkeypatch.setattr(scheduler, "order_of", record)
    return found


@pytest.mark.usefixtures("session")
@pytest.mark.parametrize(("method", "writer"), [("tasks", "Split"), ("disk", "Append")])
@pytest.mark.parametrize("name", OPERATIONS)
def test_each_partition_is_the_same_without_packing(name, method, writer, steps):
    with dask.config.set({"dataframe.shuffle.method": method}):
        frame = OPERATIONS[name]()
        with dask.config.set({"ftray.pack-shuffles": False}):
            # On a real disk, the order of the rows follows that of the writers.
            expected = partitions_of(frame, dask.get if method == "tasks" else ftray_dask_get)
        assert writer not in steps
        found = partitions_of(frame)
    assert writer in steps
    for one, other in zip(found, expected, strict=True):
        pd.testing.assert_frame_equal(one, other, check_exact=True)


@pytest.mark.usefixtures("session")
def test_a_requested_piece_is_a_frame():
    frame = make_frame().shuffle("key", shuffle_method="tasks").optimize()
    graph = dict(frame.dask)
    keys = [next(key for key in graph if key[0].startswith("split-")), *frame.__dask_keys__()]
    for one, other in zip(ftray_dask_get(graph, keys), dask.get(graph, keys), strict=True):
        pd.testing.assert_frame_equal(one, other)


@pytest.mark.usefixtures("session")
def test_a_task_that_dies_between_two_shuffles_loses_no_rows(tmp_path):
    def die_once(part):
        if not (tmp_path / "died").exists():
            (tmp_path / "died").touch()
            os._exit(1)
        return part

    frame = make_frame()
    once = frame.shuffle("key", shuffle_method="disk").map_partitions(die_once, meta=frame._meta)
    found = pd.concat(partitions_of(once.shuffle("x", shuffle_method="tasks")))
    assert sorted(found.x) == sorted(frame.x.compute(scheduler="sync"))
    assert (tmp_path / "died").exists()
