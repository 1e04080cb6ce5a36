"""A result that has reached a durable actor keeps its value, although its task returns another in each attempt."""

from __future__ import annotations

import signal
import time

import pytest
from support.processes import wait_for_file, wait_until
from support.simulated.committed_state import cycle_power
from support.simulated.durable_actors import (
    LARGE,
    SPOT,
    add_spot,
    assert_logs_empty,
    die,
    get,
    inject,
    place_of,
    warnings_in,
)
from support.simulation import simulated

import ftray

pytestmark = pytest.mark.heavy

SIZES = pytest.mark.parametrize("size", [0, LARGE])
STEADY = {"resources": {"steady": 0.01}}


@ftray.remote(num_cpus=0, resources={"tasks": 0.01})
def draw(size):
    time.sleep(0.05)
    return time.time(), bytes(size)


@ftray.remote(num_cpus=0, **STEADY)
class Clock:
    def draw(self, size, after_s=0):
        time.sleep(after_s)
        return time.time(), bytes(size)


def number_in(value):
    while not isinstance(value, float):
        value = get(value) if isinstance(value, ftray.ObjectRef) else value[0]
    return value


@ftray.remote(durable=True)
class Book:
    def __init__(self):
        self.numbers = []
        self.kept = []

    def post(self, value):
        self.numbers.append(number_in(value))
        self.kept.append(value)

    def run(self, function, *args):
        return function(self, *args)

    def read(self):
        return self.numbers

    def read_again(self):
        return [number_in(value) for value in self.kept]


def books(cluster, **options):
    """Returns a sender, a receiver, and the node of the tasks."""
    cluster.add_node(1, resources={"steady": 1})
    add_spot(cluster), add_spot(cluster)
    node = cluster.add_node(1, resources={"tasks": 1})
    return Book.options(**SPOT, **options).remote(), Book.options(**STEADY, **options).remote(), node


def send_and_wait(self, receiver, size, clock, gate):
    pair = draw.options(num_returns=2).remote(size)[0]
    self.kept = [draw.remote(size), pair, clock.draw.remote(size), draw.options(max_retries=0).remote(size)]
    get([receiver.post.remote(each) for each in self.kept])
    for wrap in (lambda ref: [ref], lambda ref: ftray.put([ref]), number_in):
        self.kept.append(wrap(draw.remote(size)))
        get(receiver.post.remote(self.kept[-1]))
    wait_for_file(gate)


def send_and_return(self, receiver, size, clock, gate):
    self.kept = [draw.remote(size), [draw.remote(size)], clock.draw.remote(size)]
    for each in self.kept:
        receiver.post.remote(each)


def wait_for_posts(receiver, count):
    wait_until(lambda: len(get(receiver.read.remote())) >= count, 30, "the posts arrive")


@SIZES
@pytest.mark.parametrize(("method", "count"), [(send_and_wait, 7), (send_and_return, 3)])
@pytest.mark.parametrize(
    "fault",
    ["worker", "result", *(pytest.param(x, marks=[pytest.mark.slow, pytest.mark.long]) for x in ("node", "cut"))],
)
@simulated(nodes=0)
def test_sender_and_receiver_agree(cluster, tmp_path, size, method, count, fault):
    sender, receiver, node = books(cluster, checkpoint_every=5)
    place = place_of(cluster, sender)
    gate = tmp_path / "gate"
    calls = [sender.run.remote(method, receiver, size, Clock.remote(), gate)]
    calls.append(sender.run.remote(lambda self: wait_for_file(gate)))  # The ends of the tasks are not staged.
    wait_for_posts(receiver, count)
    if fault == "result":
        cluster.kill_node(node)
        cluster.add_node(1, resources={"tasks": 1})
    else:
        inject(cluster, fault, *place)
    time.sleep(1)
    ftray.kill(sender, no_restart=False)
    ftray.kill(receiver, no_restart=False)
    time.sleep(0.5)
    gate.touch()
    get(calls)
    posted = get(receiver.read.remote())
    assert len(posted) == count
    assert get([sender.read_again.remote(), receiver.read_again.remote()]) == [posted, posted]
    assert not warnings_in(cluster, "method of the durable actor") + warnings_in(cluster, "could not use")
    assert_logs_empty(sender)


def pass_with_key(self, receiver, size):
    self.kept = [draw.remote(size)]
    return receiver.post.options(idempotency_key="key").remote(self.kept[0])


def pass_value_beside_a_waiting_call(self, receiver, size):
    """The call that has the reference waits for its other argument."""
    self.kept = [draw.remote(size)]
    Book.remote().run.remote(print, self.kept[0], ftray.remote(num_cpus=0)(time.sleep).remote(60))
    return receiver.post.remote(number_in(self.kept[0]))


def pass_value_after_a_waiting_call(self, receiver, size):
    """The result has been read before a call that is released, but waits for its argument."""
    self.kept = [draw.remote(size)]
    number = number_in(self.kept[0])
    ftray.wait([Book.remote().post.remote(ftray.remote(num_cpus=0)(time.sleep).remote(60))], timeout=0.1)
    return receiver.post.remote(number)


@SIZES
@pytest.mark.parametrize("method", [pass_with_key, pass_value_beside_a_waiting_call, pass_value_after_a_waiting_call])
@simulated(nodes=0)
def test_no_call_overtakes_the_record_of_its_value(cluster, tmp_path, size, method):
    def post_and_crash_once(self, receiver):
        get(method(self, receiver, size))
        if not (tmp_path / "crashed").exists():
            (tmp_path / "crashed").touch()
            die()

    sender, receiver, _ = books(cluster)
    get(sender.run.remote(post_and_crash_once, receiver))
    assert get(receiver.read.remote()) == get(sender.read_again.remote())


SENDERS = []


def post_and_kill_sender(self, box):
    self.post(box)
    SENDERS.pop().send_signal(signal.SIGKILL)


@SIZES
@simulated(nodes=0)
def test_a_result_without_retries_is_recorded_when_it_arrives(cluster, size):
    def method(self, receiver, clock):
        self.kept = [[clock.draw.remote(size, after_s=0.5)]]
        get(receiver.run.remote(post_and_kill_sender, self.kept[0]))

    sender, receiver, _ = books(cluster)
    SENDERS.append(place_of(cluster, sender)[1])
    get(sender.run.remote(method, receiver, Clock.remote()))
    assert get(receiver.read.remote()) == get(sender.read_again.remote())
    assert_logs_empty(sender)


@simulated(nodes=0)
def test_a_stored_result_in_a_state_outlives_its_node(cluster):
    book, _, node = books(cluster)
    get(book.run.remote(lambda self: self.kept.append(draw.remote(LARGE))))
    get(book.run.remote(lambda self, box: self.kept.append(box), [draw.remote(LARGE)]))
    read_there = ftray.remote(num_cpus=0, resources={"tasks": 0.01})(number_in)
    before = get([read_there.remote(each) for each in get(book.run.remote(lambda self: self.kept))])
    time.sleep(0.1)
    cluster.kill_node(node)
    cluster.add_node(1, resources={"tasks": 1})
    assert get(book.read_again.remote()) == before


@SIZES
@simulated(nodes=0, driver_on_head=False)
def test_a_power_cycle_keeps_a_small_result_and_reports_a_stored_one(cluster, tmp_path, size):
    def method(self, receiver):
        self.kept = [draw.remote(size)]
        get(receiver.post.remote(self.kept[0]))
        wait_for_file(tmp_path / "gate")

    sender, receiver, _ = books(cluster, lifetime="detached")
    sender.run.remote(method, receiver)
    wait_for_posts(receiver, 1)
    cycle_power(cluster, cluster.world.cluster.heads, (tmp_path / "gate").touch)
    assert (get(sender.read_again.remote()) == get(receiver.read.remote())) == (not size)
    assert len(warnings_in(cluster, "could not use the result of draw")) == bool(size)
    ftray.kill(sender), ftray.kill(receiver)


@simulated(nodes=0)
def test_tasks_run_again_for_their_new_inputs_and_new_actors(cluster, tmp_path):
    def method(self, receiver, clock):
        drawn = clock.draw.remote(0)
        number = get(ftray.remote(number_in).remote(drawn))
        child = Book.remote()
        get(ftray.remote(lambda book: [get(book.post.remote(1.0))]).remote(child))
        get(receiver.post.remote(0.0))
        if not (tmp_path / "crashed").exists():
            (tmp_path / "crashed").touch()
            die()
        return number == number_in(drawn), get(child.read.remote())

    sender, receiver, _ = books(cluster)
    assert get(sender.run.remote(method, receiver, Clock.remote())) == (True, [1.0])


@simulated(nodes=0, settings={"held_state_bytes_max": 8 * LARGE})
def test_results_over_the_limit_are_passed_on_with_a_warning(cluster):
    sender, receiver, _ = books(cluster)
    get(sender.run.remote(lambda self, to: get([to.post.remote(draw.remote(LARGE)) for _ in range(3)]), receiver))
    assert len(warnings_in(cluster, "passes on are over the limit")) == 1
