"""`ftray.util.dask.Client`. The tests of the class `TestAsOnDistributed` also run on the real `distributed`."""

from __future__ import annotations

import os
import shutil
import signal
import time
from operator import add, truediv

import numpy as np
import pytest
from support.processes import run_driver, wait_for_file, wait_until

pytest.importorskip("distributed", "2026.1.1")
import dask
import dask.array as da
import dask.dataframe as dd
import distributed
import pandas as pd
from distributed import Lock, as_completed, fire_and_forget, get_client, get_worker, progress, wait, worker_client

from ftray.exceptions import WorkerCrashedError
from ftray.util.dask import Client, LocalCluster

pytestmark = pytest.mark.heavy


def inc(x):
    return x + 1


def after(path, value=None):
    wait_for_file(path)
    return value


def fibonacci(n):
    if n < 2:
        return n
    with worker_client() as client:
        return sum(client.gather(client.map(fibonacci, [n - 1, n - 2])))


def add_under_lock(path):
    with Lock("count"):
        path.write_text(str(int(path.read_text()) + 1))


class TestAsOnDistributed:
    @pytest.fixture(scope="class", params=["ftray", "distributed"])
    @classmethod
    def client(cls, request):
        options = {"n_workers": 2, "threads_per_worker": 1, "host": "127.0.0.1", "dashboard_address": "127.0.0.1:0"}
        kinds = (LocalCluster, Client) if request.param == "ftray" else (distributed.LocalCluster, distributed.Client)
        with kinds[0](**options) as cluster, kinds[1](cluster) as client:
            yield client

    def test_futures_are_arguments_at_any_depth(self, client):
        numbers = client.map(inc, range(4))
        (scattered,) = client.scatter([np.arange(3)])
        total = client.submit(lambda all, more: sum(all) + more["x"].sum(), numbers, more={"x": scattered})
        assert client.gather({"total": total, "numbers": numbers}) == {"total": 13, "numbers": [1, 2, 3, 4]}

    def test_equal_calls_run_once_unless_they_are_impure(self, client):
        assert len(set(client.gather([client.submit(os.urandom, 8) for _ in range(3)]))) == 1
        assert len(set(client.gather([client.submit(os.urandom, 8, pure=False) for _ in range(3)]))) == 3

    def test_an_error_reaches_only_its_dependents(self, client):
        bad, good = client.compute([dask.delayed(truediv)(1, 0), dask.delayed(truediv)(1, 1)])
        later = client.submit(inc, bad)
        wait([later, good])
        assert (later.status, good.status) == ("error", "finished")
        assert type(later.exception()) is ZeroDivisionError
        assert client.gather([bad, good], errors="skip") == [1]

    def test_a_failed_block_leaves_the_other_persisted_blocks(self, client):
        values = np.tile(np.eye(2), (200, 1, 1))
        values[7] = 0
        inverses = da.from_array(values, chunks=(1, 2, 2)).map_blocks(np.linalg.inv, meta=values).persist()
        futures = client.futures_of(inverses)
        wait(futures)
        assert [each.key[1] for each in futures if each.status == "error"] == [7]

    def test_persist_does_not_block(self, client, tmp_path):
        block = da.from_delayed(dask.delayed(after)(tmp_path / "go", np.ones(4)), (4,), float)
        kept = (block + 1).persist()
        assert not any(each.done() for each in client.futures_of(kept))
        (tmp_path / "go").touch()
        assert kept.sum().compute() == 8

    def test_as_completed_takes_further_futures(self, client, tmp_path):
        futures = as_completed([client.submit(after, tmp_path / "go", "slow"), client.submit(str, "quick")])
        assert next(futures).result() == "quick"
        futures.add(client.submit((tmp_path / "go").touch))
        assert {each.result() for each in futures} == {"slow", None}

    def test_cancel_reaches_dependents(self, client, tmp_path):
        first = client.submit(after, tmp_path / "go", 1)
        second = client.submit(inc, first)
        first.cancel()
        wait_until(second.cancelled)
        (tmp_path / "go").touch()

    def test_fire_and_forget(self, client, tmp_path):
        fire_and_forget(client.submit(lambda _: (tmp_path / "done").touch(), client.submit(after, tmp_path / "go")))
        (tmp_path / "go").touch()
        wait_for_file(tmp_path / "done")

    def test_tasks_use_the_client(self, client):
        assert get_client() is client
        assert client.submit(fibonacci, 5).result() == 5
        assert client.submit(lambda: int(da.ones(6, chunks=2).sum().compute())).result() == 6

    def test_a_lock(self, client, tmp_path):
        (path := tmp_path / "count").write_text("0")
        with Lock("count"):
            assert not client.submit(lambda: Lock("count").acquire(blocking=False)).result()
            futures = client.map(add_under_lock, [path] * 20, pure=False)
        client.gather(futures)
        assert path.read_text() == "20"

    def test_run_reaches_each_worker(self, client):
        assert client.run(lambda dask_worker: setattr(dask_worker, "rate", 3)).keys() == client.nthreads().keys()
        assert client.gather(client.map(lambda x: x * get_worker().rate, range(8))) == list(range(0, 24, 3))

    def test_small_questions(self, client):
        assert client.get({"x": 1, "y": (inc, "x")}, ["y", ["x"]]) == [2, [1]]
        assert client.get_versions(check=True)["workers"].keys() == client.nthreads().keys()
        with pytest.raises(TimeoutError):
            client.wait_for_workers(8, timeout=0.01)

    def test_progress(self, client, capsys):
        progress(client.map(add, range(5), range(5)), notebook=False, complete=True)
        assert "\r" in capsys.readouterr().out

    def test_a_shuffle_and_a_rechunk(self, client):
        frame = dd.from_pandas(pd.DataFrame({"a": range(40, 0, -1), "b": 1}), npartitions=4)
        assert frame.set_index("a").compute().index.tolist() == list(range(1, 41))
        assert da.ones((20, 20), chunks=(1, 20)).rechunk((20, 1)).sum().compute() == 400

    def test_the_executor_and_joblib(self, client):
        joblib = pytest.importorskip("joblib")
        with client.get_executor() as executor:
            assert list(executor.map(inc, range(3))) == [1, 2, 3]
        with joblib.parallel_config(backend="dask"):
            assert joblib.Parallel(2)(joblib.delayed(inc)(x) for x in range(3)) == [1, 2, 3]


class TestOnFtray:
    @pytest.fixture(scope="class")
    @classmethod
    def client(cls):
        with Client(n_workers=2, threads_per_worker=1) as client:
            yield client

    @pytest.mark.parametrize(
        ("name", "use"),
        [
            ("Queue", lambda client: distributed.Queue().put(1)),
            ("Variable", lambda client: distributed.Variable().set(1)),
            ("Event", lambda client: distributed.Event().set()),
            ("actor=True", lambda client: client.submit(dict, actor=True)),
            ("run_on_scheduler", lambda client: client.run_on_scheduler(int)),
            ("publish_dataset", lambda client: client.publish_dataset(a=1)),
            ("upload_file", lambda client: client.upload_file(__file__)),
        ],
    )
    def test_what_needs_the_scheduler_process_is_refused_by_name(self, client, name, use):
        with pytest.raises(NotImplementedError, match=name):
            use(client)

    def test_a_killed_holder_releases_the_lock_and_its_successor_has_the_setup(self, client, tmp_path):
        def die_once():
            with Lock("held"):
                if not (tmp_path / "died").exists():
                    (tmp_path / "died").touch()
                    os.kill(os.getpid(), signal.SIGKILL)
            return get_worker().model

        client.run(lambda dask_worker: setattr(dask_worker, "model", "loaded"))
        assert client.submit(die_once).result() == "loaded"

    def test_a_later_worker_does_not_repeat_what_run_did_to_files(self, client, tmp_path):
        def die_once():
            if not (tmp_path / "died").exists():
                (tmp_path / "died").touch()
                os.kill(os.getpid(), signal.SIGKILL)

        client.run(shutil.rmtree, tmp_path / "scratch", ignore_errors=True)
        client.run((tmp_path / "log").write_text, "")
        (tmp_path / "scratch").mkdir()
        (tmp_path / "log").write_text("kept")
        client.submit(die_once).result()
        assert len(client.run(os.getpid)) == 2
        assert (tmp_path / "scratch").exists()
        assert (tmp_path / "log").read_text() == "kept"

    def test_an_append_that_is_cut_off_says_so(self, client, tmp_path):
        frame = dd.from_pandas(pd.DataFrame({"a": [0.5, 1.5]}), npartitions=2)
        options = {"single_file": True, "float_format": lambda value: value if value < 1 else os._exit(1)}
        with pytest.raises(WorkerCrashedError, match="appends"):
            frame.to_csv(tmp_path / "out", **options)
        with pytest.raises(WorkerCrashedError, match="appends"):
            client.gather(client.compute(frame.to_csv(tmp_path / "other", compute=False, **options)))

    def test_cancel_interrupts_a_running_task(self, client, tmp_path):
        def sleep():
            try:
                (tmp_path / "started").touch()
                time.sleep(600)
            finally:
                (tmp_path / "ended").touch()

        future = client.submit(sleep)
        wait_for_file(tmp_path / "started")
        future.cancel()
        wait_for_file(tmp_path / "ended")

    def test_a_cluster_of_distributed_is_refused(self, client):
        with pytest.raises(TypeError, match="Import LocalCluster from ftray"):
            Client("tcp://127.0.0.1:8786")


def test_a_script_that_never_closes_its_client_ends_quietly():
    program = "from ftray.util.dask import Client\nclient = Client(n_workers=1)\nprint(client.submit(abs, -1).result())"
    with run_driver(program) as done:
        assert (done.out, done.err) == ("1\n", "")
