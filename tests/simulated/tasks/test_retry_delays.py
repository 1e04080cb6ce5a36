"""`retry_delay_s=` puts a growing delay between attempts, in which the task holds nothing."""

from __future__ import annotations

import signal
import time
from functools import partial
from itertools import pairwise
from pathlib import Path

import pytest
from support.simulation import simulated

import ftray
from ftray.base import system
from ftray.base.wire.task_messages import TaskOptions
from ftray.exceptions import ActorDiedError, GetTimeoutError, PendingCallsLimitExceeded, TaskCancelledError
from ftray.owner.tasks.records import FunctionInfo, TaskRecord
from ftray.owner.tasks.retries import next_delay_s
from ftray.util.state import list_tasks

DELAYED = {"retry_exceptions": True, "retry_delay_s": 4}


def act(path, *steps):
    """Takes one step in each attempt. After the last, it returns the seconds between the starts of the attempts."""
    with open(path, "a") as file:
        print(time.time(), file=file)
    starts = [float(line) for line in Path(path).read_text().split()]
    if len(starts) > len(steps):
        return [later - earlier for earlier, later in pairwise(starts)]
    step = steps[len(starts) - 1]
    if step == "crash":
        system.kill(system.getpid(), signal.SIGKILL)
    if step != "raise":
        time.sleep(1_000)
    raise ConnectionError


flaky = ftray.remote(**DELAYED)(act)


@ftray.remote(max_task_retries=3)
class Client:
    @ftray.method(**DELAYED)
    def act(self, path, *steps):
        return act(path, *steps)

    def pass_on(self, other, *args):
        return ftray.get(other.act.remote(*args))

    def where(self):
        return ftray.get_runtime_context().get_node_id(), system.getpid()

    def submit(self, *args):
        return [flaky.remote(*args)]


def assert_delays(gaps, *delays):
    assert all(delay <= gap < delay * 1.25 + 2 for gap, delay in zip(gaps, delays, strict=True)), gaps


def test_delays_double_up_to_a_limit_and_differ_between_tasks():
    options = TaskOptions(retry_delay_s=2)
    tasks = [TaskRecord(bytes([number]) * 16, FunctionInfo(b"", "f"), 1, -1, options) for number in range(20)]
    for least_s in (2, 4, 8, 16, 32, 64, 128, 128):
        delays = set(map(next_delay_s, tasks))
        assert len(delays) == 20 and least_s <= min(delays) < max(delays) < least_s * 1.25


@pytest.mark.parametrize("value", [-1, 3_601, float("nan"), True, "1"])
def test_an_invalid_delay_is_refused(value):
    with pytest.raises((TypeError, ValueError), match=r"retry_delay_s of .* must be"):
        flaky.options(retry_delay_s=value)


@simulated()
def test_exceptions_crashes_and_timeouts_are_delayed(cluster, tmp_path):
    gaps = ftray.get(flaky.options(timeout_s=1).remote(tmp_path / "log", "raise", "crash", "hang"))
    assert_delays(gaps, 4, 8, 1 + 16)


@simulated(nodes=0)
def test_the_loss_of_a_node_is_not_delayed(cluster, tmp_path):
    node = cluster.add_node(1)
    ref = flaky.options(retry_delay_s=100).remote(tmp_path / "log", "hang")
    time.sleep(1)
    cluster.add_node(1)
    cluster.kill_node(node)
    assert len(ftray.get(ref, timeout=30)) == 1


@simulated(nodes=0, driver_cpus=1)
def test_a_waiting_retry_holds_no_cpu_is_explained_and_can_be_cancelled(cluster, tmp_path):
    client = Client.remote()
    for name, function in ("task", flaky), ("call", client.act):
        ref = function.remote(tmp_path / name, "raise")
        with pytest.raises(GetTimeoutError, match="waits for its next attempt"):
            ftray.get(ref, timeout=2)
        assert ftray.available_resources()["CPU"] == 1
        assert len(list_tasks(filters=[("state", "=", "PENDING_NODE_ASSIGNMENT")])) == 1
        ftray.cancel(ref)
        with pytest.raises(TaskCancelledError):
            ftray.get(ref, timeout=0)
        time.sleep(5)
        assert len((tmp_path / name).read_text().split()) == 1
    ftray.kill(client)


@simulated(nodes=0, driver_cpus=1)
def test_a_generator_continues_after_the_delay(cluster, tmp_path):
    @ftray.remote(**DELAYED)
    def items():
        yield "first"
        yield act(tmp_path / "log", "raise")

    first, gaps = map(ftray.get, items.remote())
    assert first == "first"
    assert_delays(gaps, 4)


@simulated(nodes=0, driver_cpus=1)
def test_a_waiting_call_is_overtaken_counts_as_pending_and_fails_with_its_actor(cluster, tmp_path):
    assert_delays(ftray.get(Client.remote().act.remote(tmp_path / "without a handle", "raise", "raise")), 4, 8)
    client = Client.options(max_pending_calls=2).remote()
    ref = client.act.remote(tmp_path / "log", "raise")
    time.sleep(1)
    later = client.where.remote()
    with pytest.raises(PendingCallsLimitExceeded):
        client.where.remote()
    ftray.get(later, timeout=1)
    ftray.kill(client)
    with pytest.raises(ActorDiedError):
        ftray.get(ref, timeout=1)


@simulated()
def test_a_durable_actor_that_restarts_during_the_delay_runs_the_retries(cluster, tmp_path):
    caller, callee = (Client.options(durable=True).remote() for _ in range(2))
    for name, call in ("direct", callee.act.remote), ("durable", partial(caller.pass_on.remote, callee)):
        ref = call(tmp_path / name, "raise")
        time.sleep(2)
        ftray.kill(callee, no_restart=False)
        assert_delays(ftray.get(ref, timeout=30), 4)


@simulated()
def test_a_successor_takes_over_a_waiting_retry(cluster, tmp_path):
    owner = Client.remote()
    (ref,) = ftray.get(owner.submit.remote(tmp_path / "log", "raise", "raise"))
    time.sleep(1)
    cluster.process(*ftray.get(owner.where.remote())).send_signal(signal.SIGKILL)
    assert_delays(ftray.get(ref, timeout=30)[1:], 4)


@simulated(nodes=0, driver_cpus=2, store_bytes=16 * 200_000)
def test_waiting_producers_hold_back_no_others(cluster):
    @ftray.remote(retry_exceptions=True, retry_delay_s=20)
    def make(fails):
        if fails and not ftray.get_runtime_context().get_attempt_number():
            raise ConnectionError
        return bytes(200_000)

    use = ftray.remote(lambda block: time.sleep(0.02))
    kept = [make.remote(False) for _ in range(14)]  # The store stays under pressure.
    ftray.wait(kept, num_returns=len(kept))
    refs = [use.remote(make.remote(number % 2)) for number in range(40)]
    ftray.get(refs[::2], timeout=1.5)
    ftray.get(refs)
