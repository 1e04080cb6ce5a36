"""Calls with an idempotency key take effect once under faults, whoever repeats them."""

from __future__ import annotations

import time

import pytest
from support.keyed_calls import LARGE, check_replies, keyed, till
from support.processes import wait_until
from support.simulated.committed_state import cycle_power
from support.simulated.durable_actors import (
    LOGS,
    SPOT,
    accounts,
    add_spot,
    assert_logs_empty,
    die,
    get,
    inject,
    place_of,
    slowly,
    warnings_in,
)
from support.simulation import QUICK_DEATHS, simulated

import ftray
from ftray.base import system
from ftray.exceptions import IdempotencyKeyError
from ftray.features.current_core import get_core

pytestmark = pytest.mark.heavy


def die_once(path):
    if not path.exists():
        path.touch()
        die()


@LOGS
@simulated(nodes=0, driver_on_head=False, settings=QUICK_DEATHS)
def test_replies_outlast_power_cycles(cluster, every):
    add_spot(cluster), add_spot(cluster)
    actor = till(lifetime="detached", name="till", checkpoint_every=every, **SPOT)
    check_replies(actor, lambda: cycle_power(cluster, cluster.world.cluster.heads))
    ftray.kill(actor)


@ftray.remote(num_cpus=0)
def add_all(actor, count):
    return get([keyed(actor.add, f"key {number // 2}", number // 2) for number in range(2 * count)])


@simulated(nodes=1)
def test_concurrent_callers_get_the_same_replies_through_kills(cluster):
    add_spot(cluster)
    actor = till(**SPOT)
    for step in range(1, 5):
        host, process = place_of(cluster, actor)
        callers = [add_all.remote(actor, 25 * step) for _ in range(2)]
        time.sleep(step * 0.001)
        inject(cluster, "worker", host, process)
        assert get(callers) == [[number // 2 + 1 for number in range(50 * step)]] * 2
    assert get(actor.read.remote()) == list(range(100))


@simulated(nodes=1)
def test_a_repeated_method_is_matched_by_its_keys_alone(cluster, tmp_path):
    def pay(self, other):
        keys = "ba" if (tmp_path / "died").exists() else "ab"
        refs = {key: keyed(other.deposit, key, 5) for key in keys}
        refs["c"] = keyed(other.deposit, "c", 7, system.wall_time())
        get(other.deposit.remote(refs["c"]))
        die_once(tmp_path / "died")
        return get([refs[key] for key in "abc"])

    payer, payee = accounts(cluster)
    assert get([keyed(payer.run, "order", pay, payee) for _ in range(2)]) == [[1, 2, 3]] * 2
    assert get(payee.read.remote())[1] == [5, 5, 7, 3]
    assert not warnings_in(cluster, "made an equal call")
    assert_logs_empty(payer, payee)


@simulated(nodes=1)
def test_an_unfinished_call_keeps_its_key_and_its_result_through_restarts_of_its_caller(cluster):
    def send(self, other):
        return [keyed(other.deposit, "a", slowly.remote(5))]

    payer, payee = accounts(cluster)
    get(keyed(payee.deposit, "a", 1))
    get(keyed(payer.run, "order", send, payee))
    for _ in range(2):
        inject(cluster, "worker", *place_of(cluster, payer))
        assert get(get(keyed(payer.run, "order", send, payee))) == [1]
    assert get(payee.read.remote())[1] == [1]


@simulated(nodes=1)
def test_a_call_that_waits_for_a_lost_argument_keeps_its_key(cluster, tmp_path):
    host = cluster.add_node(1, resources={"maker": 1})
    (account,) = accounts(cluster, 1, spots=1)
    note = ftray.remote(resources={"maker": 1})(lambda: bytes(LARGE)).remote()
    ftray.wait([note], fetch_local=False)
    account.hold.remote(tmp_path / "go")
    first = keyed(account.deposit, "a", 5, note)
    time.sleep(0.1)
    cluster.kill_node(host)
    (tmp_path / "go").touch()
    time.sleep(1)
    cluster.add_node(1, resources={"maker": 1})
    assert get(first) == get(keyed(account.deposit, "a", 5)) == 1


@simulated(nodes=1, settings={"held_state_bytes_max": 8 << 20})
def test_a_key_outlasts_its_large_reply(cluster):
    actor = till()
    get([keyed(actor.pair, key) for key in "abcd"])
    with pytest.raises(IdempotencyKeyError, match="has had its effect before"):
        get(keyed(actor.pair, "a"))
    assert get(keyed(actor.pair, "b"))[0] == 2
    assert len(get(actor.read.remote())) == 4


@simulated(nodes=1)
def test_a_forgotten_key_frees_the_objects_in_its_reply(cluster):
    actor = till(max_idempotency_keys=1)
    object_id = get(keyed(actor.__ftray_call__, "a", lambda self, box: box, [ftray.put(1)]))[0].binary()
    time.sleep(1)
    assert object_id in get_core().runtime.entries
    get([keyed(actor.add, key, 1) for key in "bc"])
    wait_until(lambda: object_id not in get_core().runtime.entries, 10, "the object is freed")
    assert len(warnings_in(cluster, "now forgets the oldest")) == 1


@simulated(nodes=1)
def test_a_retried_task_takes_over_the_retry_of_its_call(cluster, tmp_path):
    def order(callee):
        charged = keyed(callee.fail_below, "a", 2, retry_exceptions=[KeyError], retry_delay_s=2)
        time.sleep(1)
        die_once(tmp_path / "died")
        return get(charged)

    actor = till()
    assert get(ftray.remote(num_cpus=0)(order).remote(actor)) == "passed"
    assert get(actor.read.remote()) == ["failure"] * 2
