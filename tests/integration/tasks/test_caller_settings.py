"""A task or a new actor has the decimal context and the locale of its caller."""

from __future__ import annotations

import decimal
import locale
import os
from decimal import Decimal, localcontext

import pytest

import ftray
from ftray.util import FtrayExecutor
from ftray.util.multiprocessing import Pool

SESSION = {"num_cpus": 1}
pytestmark = pytest.mark.usefixtures("session")
DEFAULT = str(Decimal(2) / 3)


def thirds(*_):
    return str(Decimal(2) / 3)


def set_precision(digits):
    decimal.getcontext().prec = digits


remote_thirds = ftray.remote(thirds)


def test_each_task_its_children_and_its_retries_have_the_context_of_their_call(tmp_path):
    @ftray.remote
    def crash_once(path):
        if not path.exists():
            path.touch()
            os._exit(1)
        return thirds()

    parent = ftray.remote(lambda: ftray.get(remote_thirds.remote()))
    refs, expected = [], []
    for fields in ({"prec": 3}, {"rounding": decimal.ROUND_DOWN}, {}):
        with localcontext(**fields):
            refs += remote_thirds.remote(), remote_thirds.remote(ftray.put(1)), parent.remote()
            refs.append(crash_once.remote(tmp_path / str(len(refs))))
            expected += [thirds()] * 4
    assert len(set(expected)) == 3 and ftray.get(refs) == expected


def test_a_task_has_its_callers_traps_and_locale():
    collation = ftray.remote(lambda: locale.setlocale(locale.LC_COLLATE))
    with localcontext(traps=[decimal.Inexact]), pytest.raises(decimal.Inexact):
        ftray.get(remote_thirds.remote())
    before = locale.setlocale(locale.LC_COLLATE)
    try:
        refs = [locale.setlocale(locale.LC_COLLATE, name) and collation.remote() for name in ("C", "C.utf8", "C")]
    finally:
        locale.setlocale(locale.LC_COLLATE, before)
    assert ftray.get(refs) == ["C", "C.utf8", "C"]


def test_the_callers_context_prevails_over_an_import_and_an_earlier_task(tmp_path, monkeypatch):
    (tmp_path / "sets_precision.py").write_text(
        "import decimal\ndecimal.getcontext().prec = 5\ndef thirds(): return str(decimal.Decimal(2) / 3)"
    )
    monkeypatch.syspath_prepend(tmp_path)
    with localcontext():
        imported = ftray.remote(max_calls=1)(__import__("sets_precision").thirds)
        set_precision(3)
        refs = [ftray.remote(set_precision).remote(9), remote_thirds.remote(), imported.remote()]
    assert ftray.get([*refs, remote_thirds.remote()]) == [None, "0.667", "0.667", DEFAULT]


def test_a_worker_keeps_what_a_late_import_has_set_beside_the_callers_settings(tmp_path):
    (tmp_path / "money.py").write_text("import decimal\ndecimal.getcontext().prec = 3")

    @ftray.remote(runtime_env={"env_vars": {"PYTHONPATH": str(tmp_path)}})
    def priced():
        __import__("money")
        return thirds()

    with localcontext(rounding=decimal.ROUND_DOWN):
        assert [ftray.get(priced.remote()) for _ in range(3)] == ["0.666"] * 3
    assert ftray.get(priced.remote()) == "0.667"


class Plain:
    def thirds(self):
        return thirds()

    def crash(self):
        os._exit(1)


class Async(Plain):
    async def thirds(self):
        return thirds()


@pytest.mark.parametrize(("kind", "concurrency"), [(Plain, 1), (Plain, 2), (Async, 2)])
def test_an_actor_keeps_the_context_of_its_creation(kind, concurrency):
    with localcontext(prec=3):
        actor = ftray.remote(max_restarts=1, max_concurrency=concurrency)(kind).remote()
    assert ftray.get(actor.thirds.remote()) == "0.667"
    ftray.wait([actor.crash.remote()])
    assert ftray.get(actor.thirds.options(max_task_retries=3).remote()) == "0.667"


@pytest.mark.parametrize(
    ("setup", "expected"), [({}, "0.667"), ({"initializer": set_precision, "initargs": (2,)}, "0.67")]
)
def test_cluster_workers_have_the_programs_context_unless_their_initializer_sets_one(setup, expected):
    with localcontext(prec=3):
        with FtrayExecutor(1, **setup, num_cpus=1) as executor:
            assert [executor.submit(thirds).result() for _ in range(2)] == [expected] * 2
            assert set(executor.map(thirds, range(500))) == {expected}
        with Pool(1, **setup, ray_remote_args={"num_cpus": 1}) as pool:
            assert set(pool.map(thirds, range(9))) == {expected}


def test_the_tasks_of_dask_have_the_context_of_their_computation():
    dask = pytest.importorskip("dask")
    from ftray.util.dask import ray_dask_get

    with localcontext(prec=3):
        chain = [dask.delayed(thirds)(dask.delayed(thirds)(index)) for index in range(20)]
        assert set(dask.compute(*chain, scheduler=ray_dask_get)) == {"0.667"}
