"""Dask's writers, with their default arguments. tests/external has those that need native libraries."""

from __future__ import annotations

import os
import signal
import threading

import numpy as np
import pytest

from ftray.exceptions import WorkerCrashedError

pytest.importorskip("dask")
import dask
import dask.array as da
import dask.dataframe as dd
import pandas as pd

from ftray.util.dask import enable_dask_on_ftray

SESSION = {"num_cpus": 2}
pytestmark = pytest.mark.heavy
VALUES = np.arange(1.0, 3001).reshape(60, 50)
FRAME = pd.DataFrame({"a": np.arange(8000.0)})


@pytest.fixture(autouse=True)
def on_ftray(session):
    with enable_dask_on_ftray():
        yield


def rows():
    return da.from_array(VALUES - 1, chunks=(1, 50)) + 1


def test_blocks_that_share_a_chunk_of_a_zarr_array(tmp_path):
    target = pytest.importorskip("zarr").zeros(VALUES.shape, chunks=VALUES.shape, store=str(tmp_path))
    da.store(rows(), target)
    assert np.array_equal(target[:], VALUES)


def test_a_zarr_array_in_memory():
    target = pytest.importorskip("zarr").zeros(VALUES.shape, chunks=(1, 50))
    rows().to_zarr(target)
    assert np.array_equal(target[:], VALUES)


def test_a_zarr_array_in_a_file_system_in_memory_is_read_whole(tmp_path):
    pytest.importorskip("zarr")
    rows().to_zarr(f"memory://{tmp_path}")
    assert np.array_equal(da.from_zarr(f"memory://{tmp_path}").compute(), VALUES)


def test_an_array_in_memory_and_the_stored_result():
    target = np.zeros_like(VALUES)
    stored = da.store(rows(), target, return_stored=True)
    assert np.array_equal(target, VALUES)
    assert np.sum(dask.compute(stored)) == VALUES.sum()


def test_a_memmap(tmp_path):
    target = np.lib.format.open_memmap(tmp_path / "out.npy", "w+", VALUES.dtype, VALUES.shape)
    da.store(rows(), target)
    assert np.array_equal(np.load(tmp_path / "out.npy"), VALUES)


def test_a_lock_of_threads(tmp_path):
    target = np.memmap(tmp_path / "out", VALUES.dtype, "w+", shape=VALUES.shape)
    da.store(rows(), target, lock=threading.Lock())
    assert np.array_equal(target, VALUES)


def test_a_target_in_the_memory_of_another_task_is_refused():
    with pytest.raises(ValueError, match="only a copy"):
        da.store(rows(), dask.delayed(np.zeros)(VALUES.shape))


def test_xarrays_zarr_writer(tmp_path):
    pytest.importorskip("zarr")
    xr = pytest.importorskip("xarray")
    xr.Dataset({"v": (("t", "x"), rows())}).to_zarr(tmp_path / "out", consolidated=False)
    assert np.array_equal(xr.open_zarr(tmp_path / "out", consolidated=False).v, VALUES)


@pytest.mark.filterwarnings("ignore:The inplace keyword")  # older versions of Dask
@pytest.mark.parametrize("folder", ["{}", "memory://{}"])
def test_csv_and_parquet(tmp_path, folder):
    pytest.importorskip("dask", "2025.1")
    folder = folder.format(tmp_path)
    frame = dd.from_pandas(FRAME, npartitions=4)
    frame.to_parquet(f"{folder}/parquet")
    frame.to_csv(f"{folder}/parts-*.csv", index=False)
    frame.to_csv(f"{folder}/one.csv", single_file=True, index=False)
    for read in (dd.read_parquet(f"{folder}/parquet"), dd.read_csv(f"{folder}/part*v"), dd.read_csv(f"{folder}/one*")):
        assert read.a.compute(scheduler="sync").tolist() == FRAME.a.tolist()


def dying_once(marker):
    def format_or_die(value):
        if value == 5900 and not marker.exists():
            marker.touch()
            os.kill(os.getpid(), signal.SIGKILL)
        return value

    return format_or_die


def test_an_append_that_is_cut_off_raises(tmp_path):
    frame = dd.from_pandas(FRAME, npartitions=4)
    with pytest.raises(WorkerCrashedError) as caught:
        frame.to_csv(tmp_path / "out", single_file=True, float_format=dying_once(tmp_path / "died"), chunksize=100)
    assert any("appends" in note for note in caught.value.__notes__)
    assert pd.read_csv(tmp_path / "out").a.is_unique


def test_the_work_before_an_append_is_still_retried(tmp_path):
    frame = dd.from_pandas(FRAME, npartitions=4).a.map(dying_once(tmp_path / "died"), meta=("a", float))
    frame.to_csv(tmp_path / "out", single_file=True)
    assert (tmp_path / "died").exists()
    assert pd.read_csv(tmp_path / "out").a.tolist() == FRAME.a.tolist()
