"""What `ftray.util` does unasked gives the same results as when it is turned off."""

from __future__ import annotations

from functools import partial

import numpy as np
import pytest

import ftray
from ftray.util import FtrayExecutor, as_completed, map_unordered
from ftray.util.multiprocessing import Pool

pytestmark = pytest.mark.heavy


@pytest.fixture(scope="module", params=[True, False], ids=["on", "off"])
def is_on(request):
    with ftray.init(num_cpus=2, _system_config={} if request.param else {"pipeline_depth_max": 1}):
        yield request.param


def test_sending_calls_ahead(is_on):
    numbers = range(-200, 0)
    with Pool(2) as pool:
        assert list(pool.imap(abs, numbers)) == list(map(abs, numbers))
        assert pool._engine.backlog.bundles == is_on
    with FtrayExecutor(2, num_cpus=1) as executor, Pool(2, ray_remote_args={"num_cpus": 0}) as pool:
        assert list(executor.map(abs, numbers)) == pool.map(abs, numbers, 1) == list(map(abs, numbers))
        assert executor._ftray_engine.one_by_one != is_on
        assert (pool._engine.scheduler.depth_max > 1) == is_on


def test_a_pools_batches_and_its_single_pickle_of_a_function(is_on, tmp_path):
    def record(number):
        (tmp_path / str(number)).touch(exist_ok=False)
        return number * 10

    with Pool(2) as pool:
        results = pool.map(record, range(40)) if is_on else pool.map(partial(record), range(40), chunksize=1)
    assert results == list(range(0, 400, 10))
    assert sorted(int(path.name) for path in tmp_path.iterdir()) == list(range(40))


def test_reading_several_results_at_once(is_on):
    options = {} if is_on else {"chunk_size": 1}
    negate = ftray.remote(lambda number: -number)
    assert sorted(as_completed([negate.remote(number) for number in range(50)], **options)) == list(range(-49, 1))
    assert sorted(map_unordered(negate, range(50), **options)) == list(range(-49, 1))


def test_sharing_of_joblibs_arrays(is_on, monkeypatch):
    joblib = pytest.importorskip("joblib")
    from ftray.util.joblib import register_ftray

    register_ftray()
    shared = []
    put = ftray.put
    monkeypatch.setattr("ftray.api.objects.put", lambda array: shared.append(array) or put(array))
    array = np.ones(200_000)
    for remote_args in ({}, {"num_cpus": 1}):
        switches = {} if is_on else {"max_nbytes": None, "batch_size": 1}
        with joblib.parallel_config(backend="ftray", remote_args=remote_args):
            assert joblib.Parallel(2, **switches)(joblib.delayed(np.sum)(array) for _ in range(4)) == [200_000] * 4
    assert len(shared) == is_on


def test_dasks_fusion_and_rerouted_shuffles(is_on, tmp_path):
    bag = pytest.importorskip("dask.bag")
    import dask

    from ftray.util.dask import ftray_dask_get

    off = {"optimization.fuse.active": False, "ftray.reroute-shuffles": False}
    with dask.config.set({} if is_on else off, temporary_directory=str(tmp_path)):
        groups = bag.range(9, npartitions=3).groupby(lambda number: number % 2, shuffle="disk")
        totals = groups.starmap(lambda _, numbers: sum(numbers)).compute(scheduler=ftray_dask_get)
    assert sorted(totals) == [16, 20]
    assert any(tmp_path.iterdir()) != is_on


def test_rechunking_in_one_pass(is_on):
    array = pytest.importorskip("dask.array")
    import dask

    from ftray.util.dask import enable_dask_on_ftray

    values = np.arange(400).reshape(20, 20)
    rows = array.from_array(values, chunks=(1, 20))
    off = {"array.rechunk.threshold": dask.config.get("array.rechunk.threshold")}
    with enable_dask_on_ftray(), dask.config.set({} if is_on else off):
        assert (dask.config.get("array.rechunk.threshold") > off["array.rechunk.threshold"]) == is_on
        assert (rows.rechunk((20, 1)).compute() == values).all()
