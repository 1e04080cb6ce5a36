"""Callbacks that see the ftray tasks behind a Dask graph, and the progress bar."""

from __future__ import annotations

from operator import add
from typing import Any

import pytest

import ftray

pytest.importorskip("dask")

from ftray.util.dask import ProgressBarCallback, RayDaskCallback, ray_dask_get, ray_dask_get_sync

pytestmark = pytest.mark.usefixtures("session")

GRAPH = {"a": 1, "b": (add, "a", 2), "c": (add, "b", "b"), "d": (add, "c", "a")}


def test_each_step_is_told() -> None:
    steps: list[Any] = []

    class Told(RayDaskCallback):
        def _ray_postsubmit(self, task: Any, key: str, deps: dict[str, Any], ref: Any) -> None:
            steps.append((key, sorted(deps), isinstance(ref, ftray.ObjectRef)))

        def _ray_postsubmit_all(self, refs: list[Any], dsk: Any) -> None:
            steps.append((len(refs), dsk is GRAPH))

    with Told(), RayDaskCallback(ray_finish=steps.append):
        assert ray_dask_get(GRAPH, ["d", ["b"]]) == (7, (3,))
    assert steps == [("b", ["a"], True), ("c", ["b"], True), ("d", ["a", "c"], True), (2, True), (7, (3,))]
    assert not RayDaskCallback.ray_active
    assert ray_dask_get(GRAPH, "d") == 7
    assert len(steps) == 5


@ftray.remote
class Known:
    """Results by key, and what their tasks were given."""

    def __init__(self) -> None:
        self.results: dict[str, Any] = {}

    def get(self, key: str) -> Any:
        return self.results.get(key)

    def put(self, key: str, result: Any) -> None:
        self.results[key] = result


class Cache(RayDaskCallback):
    def __init__(self) -> None:  # without the base class's, as programs have it
        self.known = Known.remote()
        self.hits = 0

    def _ray_presubmit(self, task: Any, key: str, deps: Any) -> Any:
        result = ftray.get(self.known.get.remote(key))
        self.hits += result is not None
        return result[0] if result else None

    def _ray_pretask(self, key: str, values: list[Any]) -> Any:
        return sum(values)

    def _ray_posttask(self, key: str, result: Any, state: Any) -> None:
        ftray.get(self.known.put.remote(key, (result, state)))


def test_steps_in_workers_and_results_that_are_known() -> None:
    cache = Cache()
    with cache:
        assert ray_dask_get(GRAPH, "d") == 7
        assert cache.hits == 0
        assert ftray.get([cache.known.get.remote(key) for key in "bcd"]) == [(3, 1), (6, 3), (7, 7)]
        ftray.get(cache.known.put.remote("c", (20, 0)))
        assert ray_dask_get({**GRAPH, "e": (add, "c", 1)}, ["e", "c"]) == (21, 20)
        assert cache.hits == 2


def test_progress_is_shown_and_counted(capsys: pytest.CaptureFixture[str]) -> None:
    with ProgressBarCallback() as bar:
        assert ray_dask_get_sync(GRAPH, "d") == 7
        assert bar.result() == (3, 3)
        last = capsys.readouterr().out.split("\r")[-1]
        assert last.startswith(f"[{'#' * 40}] 3 of 3 tasks, ")
        assert last.endswith(" s\n")
        with pytest.raises(TypeError):
            ray_dask_get({"x": (add, 1, "a")}, "x")
        assert bar.result() == (1, 0)
        assert capsys.readouterr().out.endswith(" s (failed)\n")
