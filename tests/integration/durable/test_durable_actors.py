"""Durable actors in real processes, and in local mode."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
import threading

import pytest
from support.processes import run_driver, wait_for_file

import ftray
from ftray.util.queue import Queue

pytestmark = pytest.mark.python_build


def get(refs):
    return ftray.get(refs, timeout=40)


@ftray.remote(durable=True)
class Counter:
    def __init__(self, folder):
        with open(folder / "constructed", "x"):
            self.folder = folder
            self.count = 0
            self.lock = threading.Lock()

    def __getstate__(self):
        return self.folder, self.count

    def __setstate__(self, state):
        (self.folder, self.count), self.lock = state, threading.Lock()

    def add(self):
        with self.lock:
            self.count += 1
            return self.count

    def pid(self):
        return os.getpid()

    def add_and_exit_once(self):
        self.count += 1
        with open(self.folder / "calls", "a") as file:
            print(ftray.get_runtime_context().get_call_id(), file=file)
        if not ftray.get_runtime_context().get_attempt_number():
            sys.exit(1)
        return self.count

    @ftray.method(retry_exceptions=True, max_task_retries=5)
    def add_until(self, count):
        if self.add() < count:
            raise ValueError("not yet")
        return self.count


@pytest.mark.parametrize("every", [None, 100])
def test_the_count_is_exact_through_a_kill(session, tmp_path, every):
    counter = Counter.options(checkpoint_every=every).remote(tmp_path)
    pid = get(counter.pid.remote())
    refs = [counter.add.remote() for _ in range(1_000)]
    get(refs[50])
    os.kill(pid, signal.SIGKILL)
    assert get(refs) == list(range(1, 1_001))
    assert get(counter.pid.remote()) != pid


def test_attempts_share_a_call_id_and_only_exceptions_repeat_an_effect(session, tmp_path):
    Counter.options(name="counter", lifetime="detached").remote(tmp_path)
    counter = ftray.get_actor("counter")
    assert get(counter.add_and_exit_once.remote()) == 1
    first, second = (tmp_path / "calls").read_text().split()
    assert first == second
    assert get(counter.add_until.remote(4)) == 4
    ftray.kill(counter)


@pytest.mark.parametrize("library", ["asyncio", "trio"])
def test_coroutines_run_one_at_a_time(session, library):
    @ftray.remote(durable=True, max_concurrency=1, event_loop=library)
    class Stepper:
        count = 0

        async def step(self):
            count = self.count
            await sys.modules[library].sleep(0)
            self.count = count + 1
            return self.count

        async def steps(self):
            for _ in range(2):
                yield await self.step()

    stepper = Stepper.remote()
    assert get([stepper.step.remote() for _ in range(2)]) == [1, 2]
    ftray.kill(stepper, no_restart=False)
    assert get(list(stepper.steps.remote())) == [3, 4]


@pytest.mark.parametrize("library", ["asyncio", "trio"])
def test_nested_async_generators_and_background_tasks_outlast_a_call(session, tmp_path, library):
    @ftray.remote(durable=True, max_concurrency=1, event_loop=library)
    class Reader:
        ticks = 0

        async def pages(self):
            for number in range(3):
                await sys.modules[library].sleep(0)
                yield number

        async def rows(self):
            async for page in self.pages():
                yield page

        async def start(self):
            if library == "trio":
                sys.modules[library].lowlevel.spawn_system_task(self.tick)
            else:
                asyncio.create_task(self.tick())  # noqa: RUF006

        async def tick(self):
            for _ in range(3):
                await sys.modules[library].sleep(0.001)
                self.ticks += 1
            (tmp_path / "ticked").touch()

        @ftray.method(read_only=True)
        async def count(self):
            return self.ticks

    reader = Reader.remote()
    assert get(list(reader.rows.remote())) == [0, 1, 2]
    get(reader.start.remote())
    wait_for_file(tmp_path / "ticked")
    assert get(reader.count.remote()) == 3
    ftray.kill(reader, no_restart=False)
    assert get(reader.count.remote()) == 3


@ftray.remote(durable=True)
class Account:
    balance = 100

    def deposit(self, amount, gate=None):
        if gate is not None:
            wait_for_file(gate)
        self.balance += amount
        return self.balance

    def send(self, other, amount, gate):
        self.balance -= amount
        self.receipt = other.deposit.remote(amount, gate)
        return os.getpid()

    def settle(self):
        return self.balance, ftray.get(self.receipt), bytes(1_000_000)


def test_a_transfer_arrives_once_when_its_sender_is_killed(session, tmp_path):
    alice = Account.remote()
    bob = Account.remote()
    os.kill(get(alice.send.remote(bob, 30, tmp_path / "go")), signal.SIGKILL)
    get(alice.deposit.remote(0))
    (tmp_path / "go").touch()
    assert get(alice.settle.remote()) == (70, 130, bytes(1_000_000))
    assert get(bob.deposit.remote(0)) == 130


def test_a_cancelled_get_takes_no_item_of_a_durable_queue(session):
    async def give_up(queue):
        getting = asyncio.ensure_future(queue.get_async())
        await asyncio.sleep(0)
        queue.actor.put.remote("item", None)
        getting.cancel()
        await asyncio.wait([getting])
        return getting.cancelled()

    queue = Queue(durable=True)
    if asyncio.run(give_up(queue)):
        assert queue.get(timeout=40) == "item"
    assert queue.empty()
    queue.shutdown()


PROGRAM = """
import dataclasses, sys, threading
import ftray
from ftray.exceptions import SerializationError

@dataclasses.dataclass
class Item:
    name: str

@ftray.remote(durable=True)
class Shelf:
    def __init__(self):
        self.items = []

    def add(self, item):
        self.items.append(item or threading.Lock())
        return self.items, all(isinstance(each, Item) for each in self.items)

ftray.init(num_cpus=1, local_mode={local})
shelf = Shelf.remote()
ftray.get(shelf.add.remote(Item("a")))
try:
    ftray.get(shelf.add.remote(None))
except SerializationError as error:
    assert "self.items[1]" in str(error), error
ftray.kill(shelf, no_restart=False)
assert ftray.get(shelf.add.remote(Item("b"))) == ([Item("a"), Item("b")], True)
"""


@pytest.mark.parametrize("local", [False, True])
def test_classes_of_the_main_program(local):
    run_driver(PROGRAM.format(local=local)).close()
