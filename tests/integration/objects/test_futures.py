"""`ref.future()`: values, errors, cancellation, callbacks that use ftray, and the end of the program."""

from __future__ import annotations

import asyncio
import concurrent.futures
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.processes import run_driver, wait_for_file

import ftray
from ftray import exceptions
from ftray.util import FtrayExecutor

SESSION = {"num_cpus": 2}
pytestmark = pytest.mark.usefixtures("session")


@pytest.fixture
def gate(tmp_path: Path) -> Iterator[Path]:
    """A file for which tasks wait; they end with the test."""
    yield tmp_path / "gate"
    (tmp_path / "gate").touch()


@ftray.remote
def after(gate: Path, value: Any) -> Any:
    wait_for_file(gate, 60.0)
    if isinstance(value, Exception):
        raise value
    return value


def test_a_future_has_the_value_or_the_error(gate: Path) -> None:
    array = np.arange(100_000)
    values: list[Any] = [1, array, ValueError("mine")]
    waiting = [after.remote(gate, value).future() for value in values]
    gate.touch()
    refs = [after.remote(gate, value) for value in values]
    ftray.wait(refs, num_returns=3, timeout=20)
    for small, large, failed in (waiting, [ref.future() for ref in refs]):
        assert small.result(20) == 1
        assert np.array_equal(large.result(20), array)
        with pytest.raises(ValueError, match="mine"):
            failed.result(20)

    async def wrapped() -> Any:
        return await asyncio.wrap_future(after.remote(gate, 2).future())

    assert asyncio.run(wrapped()) == 2


def test_a_cancelled_future_is_done(gate: Path) -> None:
    ref = after.remote(gate, 1)
    futures = [ref.future() for _ in range(3)]
    done = concurrent.futures.as_completed(futures[:1], timeout=20)
    assert all(future.cancel() for future in futures)
    assert futures[0].cancel()  # once more is no error
    assert len(concurrent.futures.wait(futures, timeout=20).done) == 3
    assert list(done) == futures[:1]

    async def cancelled() -> None:
        future = ref.future()
        wrapped = asyncio.wrap_future(future)
        wrapped.cancel()
        await asyncio.wait([wrapped], timeout=20)
        assert len(concurrent.futures.wait([future], timeout=20).done) == 1

    asyncio.run(cancelled())
    with FtrayExecutor(max_workers=1) as pool:
        running = pool.submit(wait_for_file, gate, 60.0)
        queued = [pool.submit(abs, -1) for _ in range(100)]
        assert queued[-1].cancel()
        assert len(concurrent.futures.wait(queued[-1:], timeout=20).done) == 1
        gate.touch()
        assert running.result(20) is None
        assert queued[0].result(20) == 1
    assert ftray.get(ref) == 1
    late = ref.future()
    assert not late.cancel()
    assert late.result() == 1


def test_callbacks_may_use_ftray_and_wait_for_each_other(gate: Path) -> None:
    depth = 8
    futures = [after.remote(gate, i).future() for i in range(depth)]
    totals: dict[int, int] = {}
    ended = threading.Event()

    def add(index: int) -> None:
        # Each waits for the next one's callback, which another thread has to run.
        if index + 1 < depth:
            while index + 1 not in totals:
                ended.wait(0.001)
        totals[index] = ftray.get(ftray.put(index)) + totals.get(index + 1, 0)
        if index == 0:
            ended.set()

    for index, future in enumerate(futures):
        future.add_done_callback(lambda _future, index=index: add(index))
    gate.touch()
    assert ended.wait(30)
    assert totals[0] == sum(range(depth))


def test_thousands_of_futures(gate: Path) -> None:
    many = 3_000
    sources = [after.remote(gate, i) for i in range(10)]
    futures = [sources[i % 10].future() for i in range(many)]
    gate.touch()
    done = concurrent.futures.wait(futures, timeout=30)
    assert not done.not_done
    assert sum(future.result() for future in futures) == 45 * many // 10
    assert threading.active_count() < 20


def test_threads_have_their_results_after_the_main_thread_has_ended() -> None:
    with run_driver("""
        import concurrent.futures
        import numpy as np

        ftray.init(num_cpus=2)
        ended = threading.Event()

        @ftray.remote
        def after_main(value):
            time.sleep(0.2)
            return value

        def work():
            threading.main_thread().join()
            small, large = after_main.remote(1).future(), after_main.remote(np.ones(100_000)).future()
            say("results", small.result(20) + int(large.result(20).sum()))
            late = ftray.put(np.ones(100_000)).future()
            # Nobody waits for this one: the program ends when it is done.
            late.add_done_callback(lambda future: (time.sleep(0.2), say("callback", int(future.result().sum()))))

        # This one's task will never end, and so holds up nothing.
        ftray.remote(time.sleep).remote(1000).future().add_done_callback(lambda future: say("never", future))
        threading.Thread(target=work).start()
    """) as driver:
        assert driver.out.splitlines() == ["results 100001", "callback 100000"]
        assert len(driver.err.splitlines()) == 1
        assert "1 unfinished task (sleep)" in driver.err


def test_shutdown_tells_those_who_wait() -> None:
    with run_driver("""
        ftray.init(num_cpus=1)
        futures = [ftray.remote(time.sleep).remote(1000).future() for _ in range(50)]
        threading.Timer(0.1, ftray.shutdown).start()
        for future in futures:
            say(type(future.exception(20)).__name__)
    """) as driver:
        assert driver.out.split() == [exceptions.FtrayError.__name__] * 50
