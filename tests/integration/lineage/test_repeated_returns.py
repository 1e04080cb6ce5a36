"""The values of a task that runs again are those of its last run, whatever the runs before have left in the store."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.processes import check_drained

import ftray
from ftray.features.current_core import get_core

SESSION = {"num_cpus": 2}
pytestmark = pytest.mark.usefixtures("session")

LARGE = 200_000


def begin_run(folder: Path) -> int:
    """The number of this run, from 0."""
    run = len(os.listdir(folder))
    (folder / str(run)).touch()
    return run


def die_before_the_reply() -> None:
    """The worker writes its large returns, and is gone before it can tell of them."""
    from ftray.worker.execution.replies import ReplySender

    ReplySender.send = lambda *_: os._exit(1)  # type: ignore[method-assign, assignment]


def die_before_item(last: int) -> None:
    """The same for an item of a generator."""
    from ftray.owner.tasks.streams import Window

    yielded = Window.yielded

    def exit_at_last(self: Window, size: int) -> None:
        if self.sent == last:
            os._exit(1)
        yielded(self, size)

    Window.yielded = exit_at_last  # type: ignore[method-assign]


def value(run: int, index: int, size: int) -> Any:
    return np.full(size + 1_000 * run, 10 * run + index, np.uint8)


def make(folder: Path, sizes: list[list[int]]) -> Any:
    run = begin_run(folder)
    if run < len(sizes) - 1:
        die_before_the_reply()
    values = tuple(value(run, index, size) for index, size in enumerate(sizes[run]))
    return values if len(values) > 1 else values[0]


class Maker:
    def make(self, folder: Path, sizes: list[list[int]]) -> Any:
        return make(folder, sizes)


@pytest.mark.parametrize("where", ["task", "method"])
@pytest.mark.parametrize(
    "sizes",
    [[[LARGE], [LARGE]], [[LARGE] * 3] * 3, [[LARGE, LARGE], [LARGE, 10]], [[LARGE, 10], [10, LARGE]]],
    ids=["one", "several", "small at last", "crossed"],
)
def test_values_are_of_the_last_run(where: str, sizes: list[list[int]], tmp_path: Path) -> None:
    options = {"num_returns": len(sizes[0])}
    maker: Any = None
    if where == "task":
        refs = ftray.remote(make).options(max_retries=3, **options).remote(tmp_path, sizes)
    else:
        maker = ftray.remote(max_restarts=3, max_task_retries=3)(Maker).remote()
        refs = maker.make.options(**options).remote(tmp_path, sizes)
    refs = refs if isinstance(refs, list) else [refs]
    last = len(sizes) - 1
    expected = [value(last, index, size) for index, size in enumerate(sizes[-1])]
    for got, right in zip(ftray.get(refs, timeout=50), expected, strict=True):
        assert np.array_equal(got, right)
    assert len(os.listdir(tmp_path)) == len(sizes)

    # What an earlier run writes late is of no interest to anybody.
    from ftray.base.serialization.codec import serialize

    core = get_core()
    if sizes[-1][0] == LARGE:
        core.objects.write(refs[0].binary(), serialize(value(7, 7, LARGE)), core.runtime.worker_id, keep=False)
        assert np.array_equal(ftray.get(refs[0]), expected[0])
    del refs, core, got, maker
    check_drained()


@pytest.mark.parametrize("num_returns", ["streaming", "dynamic", 4])
def test_items_that_were_told_of_stay_and_others_are_of_the_last_run(num_returns: Any, tmp_path: Path) -> None:
    @ftray.remote(num_returns=num_returns, max_retries=3, accept_differences=True)
    def generate() -> Any:
        run = begin_run(tmp_path)
        if run == 0:
            die_before_item(2)
        for index in range(4):
            yield value(run, index, 10 if run and index == 3 else LARGE)

    refs: Any = generate.remote()
    refs = list(ftray.get(refs, timeout=50) if num_returns == "dynamic" else refs)
    expected = [value(0, 0, LARGE), value(0, 1, LARGE), value(1, 2, LARGE), value(1, 3, 10)]
    for got, right in zip(ftray.get(refs, timeout=50), expected, strict=True):
        assert np.array_equal(got, right)
    del refs, got
    check_drained()
