"""Dask's disk shuffles go through the object store, and keep every row exactly once."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("dask")
import dask
import dask.bag
from dask.callbacks import Callback
from dask.graph_manipulation import bind, clone

from ftray.util.dask import RayDaskCallback, ftray_dask_get, persist, shuffle

SESSION = {"num_cpus": 2}
pytestmark = [pytest.mark.heavy, pytest.mark.usefixtures("session")]


@pytest.fixture(autouse=True)
def no_disk() -> Iterator[None]:
    """A shuffle that touches the disk fails."""
    with dask.config.set(temporary_directory=os.devnull):
        yield


def grouped(inputs: int, outputs: int) -> Any:
    numbers = dask.bag.from_sequence(range(60), npartitions=inputs)
    return numbers.groupby(lambda x: str(x % 7), shuffle="disk", npartitions=outputs)


GROUPS = {str(key): list(range(key, 60, 7)) for key in range(7)}


@pytest.mark.parametrize("optimize", [True, False])
@pytest.mark.parametrize(("inputs", "outputs"), [(1, 1), (1, 3), (3, 1), (4, 12)])
def test_a_bag_is_grouped_however_its_tasks_are_fused(inputs: int, outputs: int, optimize: bool) -> None:
    once = grouped(inputs, outputs)
    assert dict(once.compute(scheduler=ftray_dask_get, optimize_graph=optimize)) == GROUPS
    twice = once.pluck(1).flatten().groupby(lambda x: x % 2).starmap(lambda key, rows: (key, sorted(rows)))
    found = twice.compute(scheduler=ftray_dask_get, optimize_graph=optimize)
    assert dict(found) == {key: list(range(key, 60, 2)) for key in range(2)}


@pytest.mark.parametrize(
    "change",
    [
        clone,
        lambda bag: bind(bag, dask.delayed(abs)(1)),
        lambda bag: persist(bag)[0],
        lambda bag: dask.delayed(list)(bag),
        lambda bag: dask.bag.from_delayed(bag.to_delayed()),
    ],
)
def test_a_transformed_graph(change: Callable[[Any], Any]) -> None:
    with dask.config.set(scheduler=ftray_dask_get):
        assert dict(change(grouped(3, 3)).compute()) == GROUPS


def test_output_partitions_can_be_computed_separately() -> None:
    parts = grouped(3, 3).to_delayed()
    assert sorted(pair for part in parts for pair in part.compute(scheduler=ftray_dask_get)) == sorted(GROUPS.items())


def test_callbacks_see_only_the_tasks_of_dask_in_a_shuffle_of_two_stages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shuffle, "DIRECT_SHARDS_MAX", 0)
    submitted: list[Any] = []
    finished: dict[Any, Any] = {}
    with (
        Callback(posttask=lambda key, result, dsk, *_: finished.update({key: dsk[key]})),
        RayDaskCallback(ray_postsubmit=lambda task, key, *_: submitted.append(key), ray_pretask=lambda *_: None),
    ):
        assert dict(grouped(10, 11).compute(scheduler=ftray_dask_get)) == GROUPS
    assert set(submitted) == set(finished) and len(finished) > 21


@pytest.mark.parametrize("partitions", [1, 3])
def test_a_writer_that_dies_after_some_rows_duplicates_none(tmp_path: Path, partitions: int) -> None:
    def key(x: int) -> str:
        if x == 15 and not (tmp_path / "died").exists():
            (tmp_path / "died").touch()
            os._exit(1)
        return str(x % 7)

    groups = dask.bag.from_sequence(range(60), npartitions=partitions).groupby(key, blocksize=4)
    assert dict(groups.compute(scheduler=ftray_dask_get)) == GROUPS
    assert (tmp_path / "died").exists()


def test_a_bag_is_grouped_by_tasks() -> None:
    groups = dask.bag.from_sequence(range(60), npartitions=3).groupby(lambda x: str(x % 7), shuffle="tasks")
    assert dict(groups.compute(scheduler=ftray_dask_get)) == GROUPS


def test_the_error_of_a_writer_is_raised() -> None:
    with pytest.raises(ZeroDivisionError):
        dask.bag.from_sequence(range(9), npartitions=3).groupby(lambda x: 1 // x).compute(scheduler=ftray_dask_get)


def test_an_unknown_use_of_the_store_still_works_on_one_machine(tmp_path: Path) -> None:
    import partd

    store = ("partd-own",)
    graph = {
        store: (partd.File, str(tmp_path)),
        "write": (lambda file: file.append({"x": b"row"}), store),
        "read": (lambda file, _: file.get("x"), store, "write"),
    }
    assert ftray_dask_get(graph, "read") == b"row"


def overwrite(part: Any) -> Any:
    part.iloc[:, 1] = 0
    return part


FRAME_OPERATIONS: dict[str, Callable[[Any], Any]] = {
    "shuffle": lambda frame: frame.shuffle("key", npartitions=12),
    "write in place": lambda frame: frame.shuffle("key").map_partitions(overwrite, meta=frame._meta),
    "some partitions": lambda frame: frame.shuffle("id", npartitions=5).partitions[[1, 3]],
    "unknown categories": lambda frame: frame.astype({"text": "category"}).shuffle("key").astype({"text": str}),
    "merge": lambda frame: frame.merge(frame[["id", "text"]], on="id", broadcast=False),
    "set_index": lambda frame: frame.set_index("text"),
    "sort_values": lambda frame: frame.sort_values("text"),
    "apply": lambda frame: frame.groupby("key").id.apply(lambda ids: ids.sum(), meta=("id", int)).to_frame(),
    "drop_duplicates": lambda frame: frame[["id"]].mod(9).drop_duplicates(split_out=3, shuffle_method="disk"),
}


@pytest.mark.slow
@pytest.mark.parametrize("partitions", [1, 4])
@pytest.mark.parametrize("name", FRAME_OPERATIONS)
def test_frames_equal_those_of_the_local_scheduler(name: str, partitions: int, tmp_path: Path) -> None:
    pandas = pytest.importorskip("pandas")
    frames = pytest.importorskip("dask.dataframe")
    data = pandas.DataFrame([{"id": i, "key": i % 7, "text": f"t{i * 37 % 100}"} for i in range(100)])

    def compute() -> Any:
        result = FRAME_OPERATIONS[name](frames.from_pandas(data, npartitions=partitions))
        # (`compute` on the frame itself would merge the partitions first, and optimize some shuffles away.)
        return pandas.concat(dask.compute(*result.to_delayed())).sort_values("id").reset_index(drop=name != "set_index")

    with dask.config.set(scheduler=ftray_dask_get):
        found = compute()
    with dask.config.set(scheduler="sync", temporary_directory=str(tmp_path)):
        pandas.testing.assert_frame_equal(found, compute())
