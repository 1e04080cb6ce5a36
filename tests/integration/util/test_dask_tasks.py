"""What Dask's tasks get and return: writable values, the program's settings, retries and locks."""

from __future__ import annotations

import os
import signal

import numpy as np
import pytest

import ftray

pytest.importorskip("dask")
import dask
import dask.array as da
import dask.dataframe as dd
import pandas as pd
from dask.utils import SerializableLock

from ftray.util.dask import enable_dask_on_ftray, persist

SESSION = {"num_cpus": 2}
pytestmark = pytest.mark.heavy


@pytest.fixture(autouse=True)
def on_ftray(session):
    with enable_dask_on_ftray():
        yield


@pytest.mark.parametrize("rows", [10, 100_000])
def test_results_are_writable(rows):
    array = (da.ones(rows, chunks=rows) + 1).compute()
    array[0] = 7
    frame = dd.from_pandas(pd.DataFrame({"a": np.arange(rows)}), npartitions=1).assign(b=1).compute()
    frame.loc[0, "a"] = 7
    assert (array[0], array[1], frame.a[0], frame.a[1]) == (7, 2, 7, 1)


def bump(block):
    block += 1
    return block


@pytest.mark.parametrize("fuses", [True, False])
@pytest.mark.parametrize("chunk", [10, 100_000])
def test_a_block_that_is_changed_in_place_stays_as_it_was_for_others(fuses, chunk):
    zeros = da.ones(4 * chunk, chunks=chunk) - 1
    (kept,) = persist(zeros)
    with dask.config.set({"optimization.fuse.active": fuses}):
        for source in (zeros, kept, kept):
            bumped, same = dask.compute(source.map_blocks(bump).sum(), source.sum())
            assert (bumped, same) == (4 * chunk, 0)


def test_a_library_function_that_is_asked_to_change_a_block_in_place_gets_its_own():
    missing = da.zeros(400, chunks=2) * np.nan
    filled = missing.map_blocks(np.nan_to_num, copy=False)
    assert dask.compute(da.isnan(filled).sum(), da.isnan(missing[::-1]).sum()) == (0, 400)
    assert da.isnan(filled + missing).all().compute(optimize_graph=False)


def test_a_persisted_value_is_a_value_in_each_place_of_a_task():
    (flag,) = persist(dask.delayed(bool)(0))
    call = dask.delayed(lambda a, b, c: (a, b, c))(flag, [flag], c={"k": flag})
    assert call.compute() == (False, [False], {"k": False})


def test_tasks_see_the_programs_settings_and_other_tasks_do_not():
    def read():
        return dask.config.get("array.chunk-size")

    default = read()
    with dask.config.set({"array.chunk-size": "1KiB"}):
        assert dask.compute(*(dask.delayed(read)() for _ in range(4))) == ("1KiB",) * 4
    assert dask.delayed(read)().compute() == default
    assert ftray.get([ftray.remote(read).remote() for _ in range(4)]) == [default] * 4


def test_tasks_see_the_programs_options_of_xarray():
    xr = pytest.importorskip("xarray")
    total = dask.delayed(lambda: (xr.DataArray([1], {"x": [0]}) + xr.DataArray([1], {"x": [1]})).size)
    with xr.set_options(arithmetic_join="outer"):
        assert total().compute() == total().compute(scheduler="sync") == 2
    assert total().compute() == 0


def test_a_nested_compute_gives_values():
    def inner(count):
        return int(da.ones(count, chunks=2).sum().compute())

    kept = persist(*(dask.delayed(inner)(count) for count in (4, 6, 8)))
    assert dask.compute(*kept) == (4, 6, 8)


def fails_twice(folder):
    (folder / os.urandom(8).hex()).touch()
    if (attempts := len(os.listdir(folder))) <= 2:
        raise ConnectionError(attempts)
    return attempts


def test_retries_as_a_keyword(tmp_path):
    assert dask.delayed(fails_twice)(tmp_path).compute(retries=2) == 3


def test_retries_as_an_annotation_end_with_the_last_error(tmp_path):
    with dask.annotate(retries=1):
        call = dask.delayed(fails_twice)(tmp_path)
    with pytest.raises(ConnectionError, match="2"):
        call.compute()


def test_the_annotation_survives_dasks_fusion_and_a_retry_gets_the_first_block(tmp_path):
    pytest.importorskip("dask", "2025.4")
    (kept,) = persist(da.arange(2))
    with dask.annotate(retries=2):
        bumped = kept.map_blocks(lambda block: bump(block) * fails_twice(tmp_path), meta=np.empty(0))
    assert (bumped * 2).sum().compute() == (1 + 2) * 3 * 2


@pytest.mark.parametrize("fuses", [True, False])
def test_a_block_that_is_read_twice_or_broadcast_is_changed_in_place(fuses):
    zeros = da.zeros((20, 20), chunks=2)
    with dask.config.set({"optimization.fuse.active": fuses}):
        for source in (zeros, zeros + 0, da.from_array(np.zeros((20, 20)), 2)):
            assert (source.map_blocks(bump) + source.T).mean().compute() == 1


def add_under(lock, path, dies_once=None):
    with lock:
        if dies_once is not None and not dies_once.exists():
            dies_once.touch()
            os.kill(os.getpid(), signal.SIGKILL)
        for _ in range(20):
            path.write_text(str(int(path.read_text()) + 1))


def test_a_lock_excludes_other_workers_and_a_dead_holder_releases_it(tmp_path):
    lock = SerializableLock()
    (path := tmp_path / "count").write_text("0")
    dask.compute(*(dask.delayed(add_under)(lock, path, tmp_path / "died") for _ in range(20)))
    assert (tmp_path / "died").exists()
    assert path.read_text() == "400"


def test_a_method_that_needs_dasks_scheduler_is_refused_by_name():
    pytest.importorskip("distributed")
    frame = dd.from_pandas(pd.DataFrame({"a": range(8)}), npartitions=4)
    with pytest.raises(NotImplementedError, match="'p2p'"):
        frame.shuffle("a", shuffle_method="p2p").compute()
