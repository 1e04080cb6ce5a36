"""asyncio's primitives load without the tasks that held them or waited for them."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager

import pytest

from ftray.features.durable.pickling import task_holds
from ftray.features.durable.pickling.actor_state import StateCodec
from ftray.features.durable.value_digests import digest_of

pytestmark = pytest.mark.python_build


@pytest.fixture(autouse=True)
def runner():
    with asyncio.Runner() as runner:
        task_holds.watch(runner.get_loop())
        yield runner


class State:
    def __init__(self, primitive):
        self.primitive = primitive

    async def in_block(self):
        async with self.primitive:
            await asyncio.Future()

    async def take(self):
        await self.primitive.acquire()

    def give(self):
        self.primitive.release()

    async def by_helpers(self):
        await self.take()
        await asyncio.Future()
        self.give()

    async def by_finished_task(self):
        await asyncio.gather(self.take())
        await asyncio.Future()
        self.give()

    async def in_stack(self):
        async with AsyncExitStack() as stack:
            await stack.enter_async_context(self.primitive)
            await asyncio.Future()

    @asynccontextmanager
    async def manager(self):
        async with self.primitive:
            yield

    async def in_manager(self):
        async with self.manager():
            await asyncio.Future()

    async def handed_over(self):
        await self.primitive.acquire()
        await asyncio.create_task(self.release_finally())

    async def release_finally(self):
        try:
            await asyncio.Future()
        finally:
            self.primitive.release()

    async def signal_later(self):
        await asyncio.Future()
        self.primitive.release()

    async def consume(self):
        while True:
            await self.primitive.get()
            await asyncio.Future()
            self.primitive.task_done()

    async def wait(self):
        await self.primitive.wait()


class Named(asyncio.BoundedSemaphore):
    __slots__ = ("name",)

    def __init__(self):
        super().__init__(2)
        self.name = "downloads"


def reloaded(primitive, method, tasks=3, then=lambda: None):
    """Saves and loads the primitive while several tasks run the method."""

    async def save():
        task_holds.watch(asyncio.get_running_loop())
        running = [asyncio.create_task(method(state)) for _ in range(tasks)]
        for _ in range(5):
            await asyncio.sleep(0)
        then()
        assert not any(task.done() for task in running)
        return codec.dump(state)[0]

    state = State(primitive)
    codec = StateCodec(State, 1 << 20, warns=False)
    return codec.load(asyncio.run(save())).primitive


async def permits_of(primitive):
    count = 0
    while not primitive.locked():
        count += await primitive.acquire()
    return count


@pytest.mark.parametrize(
    "method",
    [State.in_block, State.by_helpers, State.by_finished_task, State.in_stack, State.in_manager, State.handed_over],
)
@pytest.mark.parametrize("make", [asyncio.Lock, asyncio.Condition, lambda: asyncio.Semaphore(2), Named])
@pytest.mark.parametrize("held_by_call", [0, 1])
def test_only_the_permits_of_tasks_come_back(make, method, held_by_call):
    primitive = make()
    if held_by_call:
        asyncio.run(primitive.acquire())
    loaded = reloaded(primitive, method)
    assert type(loaded) is type(primitive) and getattr(loaded, "name", "") == getattr(primitive, "name", "")
    assert asyncio.run(permits_of(loaded)) == asyncio.run(permits_of(make())) - held_by_call


def saved(state):
    codec = StateCodec(State, 1 << 20, warns=False)
    return codec.load(codec.dump(state)[0]).primitive


@pytest.mark.parametrize("make", [asyncio.Lock, asyncio.Condition, asyncio.Semaphore])
def test_a_call_hands_its_hold_only_to_the_tasks_that_it_starts_afterwards(runner, make):
    async def start_then_take():
        tasks.append(asyncio.create_task(asyncio.Event().wait()))
        await state.take()

    async def take_then_start():
        await asyncio.wait_for(state.take(), 10)
        tasks.append(asyncio.create_task(state.signal_later()))

    tasks = []
    state = State(make())
    runner.run(start_then_take())
    assert saved(state).locked()
    state.give()
    runner.run(take_then_start())
    assert not saved(state).locked()
    state.give()
    assert asyncio.run(permits_of(saved(state))) == 1
    runner.run(state.take())
    assert saved(state).locked()


def by_future(loop, state):
    future = loop.create_future()
    future.add_done_callback(lambda _: state.give())
    return future


@pytest.mark.parametrize(
    ("schedule", "is_freed"),
    [
        (lambda loop, state: loop.call_later(60, state.primitive.release), True),
        (lambda loop, state: loop.call_later(60, state.give), True),
        (lambda loop, state: loop.call_soon(lambda: loop.call_soon(state.give)), True),
        (lambda loop, state: loop.call_soon(lambda: loop.create_task(state.signal_later())), True),
        (lambda loop, state: loop.create_task(asyncio.Lock().acquire()).add_done_callback(lambda _: None), True),
        (by_future, True),
        (lambda loop, state: loop.call_later(60, state.give).cancel(), False),
        (lambda loop, state: loop.call_soon(lambda: None), False),
        (lambda loop, state: loop.call_later(60, asyncio.Event().set), False),
    ],
)
@pytest.mark.parametrize("make", [asyncio.Lock, asyncio.Semaphore])
def test_pending_timers_and_callbacks_count_as_holders(runner, make, schedule, is_freed):
    async def take_then_schedule():
        await asyncio.wait_for(state.take(), 10)
        return schedule(asyncio.get_running_loop(), state)

    state = State(make())
    _scheduled = runner.run(take_then_schedule())
    assert state.primitive.locked()
    assert saved(state).locked() != is_freed


@pytest.mark.parametrize("make", [asyncio.Lock, asyncio.Condition, Named])
def test_loading_warns_only_of_a_hold_that_a_later_call_may_have_released(runner, caplog, make):
    async def take_then(start):
        await state.take()
        return start()

    task_holds._warn_once.cache_clear()
    reloaded(make(), State.by_helpers)
    state = State(make())
    runner.run(take_then(lambda: runner.get_loop().call_later(60, state.primitive.release)))
    saved(state)
    assert not caplog.messages
    state = State(make())
    _task = runner.run(take_then(lambda: asyncio.create_task(asyncio.Event().wait())))
    assert digest_of(saved(state)) == digest_of(saved(state)) == digest_of(saved(State(make())))
    (warning,) = caplog.messages
    assert "has given back a hold" in warning and "Event.wait" in warning


def test_a_task_that_waits_for_a_condition_does_not_hold_it(runner):
    async def wait():
        async with state.primitive:
            await state.wait()

    state = State(asyncio.Condition())
    task = runner.get_loop().create_task(wait())
    runner.run(state.take())
    assert saved(state).locked() and not task.done()
    state.give()


@pytest.mark.parametrize(("method", "permits"), [(State.by_helpers, 2), (State.in_block, 5)])
def test_signals_are_used_up_unless_a_block_has_taken_them(method, permits):
    semaphore = asyncio.Semaphore(0)
    for _ in range(5):
        semaphore.release()
    assert asyncio.run(permits_of(reloaded(saved(State(semaphore)), method))) == permits


def test_the_permit_of_a_woken_waiter_comes_back():
    semaphore = asyncio.Semaphore(0)
    assert asyncio.run(permits_of(reloaded(semaphore, State.in_block, then=semaphore.release))) == 1


def test_a_signal_that_was_not_given_adds_no_permit():
    assert reloaded(asyncio.Semaphore(0), State.signal_later).locked()


@pytest.mark.parametrize(("consumers", "left"), [(1, [2, 3]), (5, [])])
def test_a_queue_keeps_its_items_and_can_be_joined(consumers, left):
    queue = asyncio.PriorityQueue()
    for item in (3, 1, 2):
        queue.put_nowait(item)
    loaded = reloaded(queue, State.consume, consumers)
    for item in left:
        assert loaded.get_nowait() == item
        loaded.task_done()
    asyncio.run(asyncio.wait_for(loaded.join(), 10))


def test_events_and_barriers_lose_their_waiters():
    event = asyncio.Event()
    assert reloaded(event, State.wait, then=event.set).is_set()
    assert reloaded(asyncio.Barrier(4), State.wait).n_waiting == 0


def test_having_had_waiters_is_no_write():
    lock = asyncio.Lock()
    reloaded(lock, State.in_block)
    assert digest_of(lock) == digest_of(asyncio.Lock())
