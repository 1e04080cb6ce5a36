"""The outcomes of cancellations that differ under the alias. Each test applies only its own patch."""

from __future__ import annotations

import contextlib
import time

import pytest
from support.processes import wait_for_file
from support.simulation import simulated

import ftray
from ftray.compat.patches import failures
from ftray.exceptions import TaskCancelledError, TaskError
from ftray.owner.shell.submission import task_manager
from ftray.util import state

LIMIT_S = 30.0


def get(refs):
    return ftray.get(refs, timeout=LIMIT_S)


@ftray.remote(num_cpus=2)
def dawdle(path):
    path.touch()
    for _ in range(600):
        time.sleep(0.1)


@ftray.remote(num_cpus=0)
def kinds_of(refs):
    with pytest.raises(TaskCancelledError) as caught:
        get(refs[0])
    return isinstance(caught.value, TaskError)


@pytest.mark.parametrize("as_ray", [False, True])
@simulated()
def test_only_a_task_that_was_running_is_cancelled_with_a_task_error(cluster, tmp_path, as_ray):
    if as_ray:
        failures.raise_interruptions_as_task_errors(task_manager)
    running = dawdle.remote(tmp_path / "first")
    wait_for_file(tmp_path / "first", LIMIT_S)
    queued = dawdle.remote(tmp_path / "second")
    ftray.cancel([queued, running])
    for ref, expected in ((running, as_ray), (queued, False)):
        with pytest.raises(TaskCancelledError, match="was cancelled") as caught:
            get(ref)
        assert isinstance(caught.value, TaskError) is expected is get(kinds_of.remote([ref]))
        assert state.get_task(ref).error_type == "TASK_CANCELLED"


@simulated()
def test_a_task_that_handles_its_cancellation_ends_with_a_task_error(cluster, tmp_path):
    failures.raise_interruptions_as_task_errors(task_manager)

    @ftray.remote
    def tidy():
        with contextlib.suppress(BaseException):
            (tmp_path / "started").touch()
            for _ in range(600):
                time.sleep(0.1)

    ref = tidy.remote()
    wait_for_file(tmp_path / "started", LIMIT_S)
    ftray.cancel(ref)
    assert get(kinds_of.remote([ref]))
