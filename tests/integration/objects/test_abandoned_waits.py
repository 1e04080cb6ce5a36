"""A wait that was given up leaves nothing on the pending object, and the others still end."""

from __future__ import annotations

import asyncio
import contextlib
import gc
from collections.abc import Iterator

import pytest
import trio
from support.processes import wait_for_file, wait_until

import ftray
from ftray.features.current_core import get_core
from ftray.util.placement_group import placement_group


@pytest.fixture(scope="module", autouse=True)
def session() -> Iterator[None]:
    ftray.init(num_cpus=1)
    yield
    ftray.shutdown()


@pytest.fixture
def pending(tmp_path):
    go = tmp_path / "go"
    yield ftray.remote(lambda: (wait_for_file(str(go)), "done")[1]).remote(), go
    go.touch()


def listeners(ref) -> int:
    (only,) = get_core().runtime.entries[ref.binary()].waiters
    return len(only.functions)


def test_cancelled_and_dropped_waits_leave_nothing(pending):
    ref, _ = pending

    async def under_asyncio():
        for make in (lambda: ref, ref.as_future):
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(make(), 0.001)
        await asyncio.wait([ref.as_future()], timeout=0.001)

    async def under_trio():
        with trio.move_on_after(0.001):
            await ref

    asyncio.run(under_asyncio())
    trio.run(under_trio)
    cancelled = ref.future()
    cancelled.add_done_callback(lambda _: None)
    assert cancelled.cancel()
    ref.future()
    assert listeners(ref) == 0


def test_a_dropped_future_with_a_callback_or_a_waiting_task_still_ends(pending):
    ref, go = pending
    seen = []

    async def waits(done):
        done.set_result(await ref.as_future())

    async def main():
        done = asyncio.get_running_loop().create_future()
        asyncio.ensure_future(waits(done))  # noqa: RUF006
        ref.future().add_done_callback(lambda future: seen.append(future.result()))
        await asyncio.sleep(0)
        gc.collect()
        assert listeners(ref) == 2
        go.touch()
        return await done

    assert asyncio.run(main()) == "done"
    wait_until(lambda: seen == ["done"])


def test_polling_a_placement_group_leaves_little():
    group = placement_group([{"CPU": 5}])
    assert not any(group.wait(0) for _ in range(50))
    assert len(get_core().groups._watched[group.id.binary()].waiters) < 10
