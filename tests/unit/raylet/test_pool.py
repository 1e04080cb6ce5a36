"""The worker pool's assignments and size, with made-up times."""

from __future__ import annotations

import pytest

from ftray.raylet.workers.pool import (
    BACKOFF_MS,
    FAILURES_MAX,
    OWNERS_MIN,
    SPARE_HOLDERS_MAX,
    Request,
    State,
    WorkerPool,
)

IDLE_KILL_MS = 10_000.0


def pool(cpus: float = 2, extra: int = 1) -> WorkerPool:
    return WorkerPool(cpus, extra, IDLE_KILL_MS)


def ready(made: WorkerPool, *names: bytes, now_ms: float = 0.0) -> None:
    for name in names:
        made.started(name, now_ms)
        assert made.registered(name, now_ms)


def test_the_pool_starts_a_worker_per_cpu_plus_extras() -> None:
    made = pool()
    assert made.forks(0) == 3
    for name in (b"a", b"b", b"c"):
        made.started(name, 0)
    assert made.forks(0) == 0
    assert pool(cpus=0.5).forks(0) == 1
    assert pool(cpus=0, extra=0).forks(0) == 0


def test_many_cpus_do_not_start_all_at_once() -> None:
    assert pool(cpus=128).forks(0) == 32


def test_a_worker_stays_bound_to_its_job() -> None:
    made = pool()
    ready(made, b"a", b"b")
    first = made.acquire(b"J")
    assert first is not None
    made.release(first.worker_id, 1)
    other = made.acquire(b"K")
    assert other is not None and other is not first
    assert made.acquire(b"K") is None  # `first` is J's
    again = made.acquire(b"J")
    assert again is first


def test_a_worker_stays_bound_to_its_environment() -> None:
    made = pool()
    ready(made, b"a", b"b", b"c")
    first = made.acquire(b"J", environment="E")
    assert first is not None
    made.release(first.worker_id, 1)
    plain = made.acquire(b"J")
    other = made.acquire(b"J", environment="F")
    assert plain is not None and other is not None and first not in (plain, other)
    assert made.acquire(b"J") is None and made.acquire(b"K", environment="E") is None
    assert made.acquire(b"J", environment="E") is first
    made.release(plain.worker_id, 2)
    made.request("x", b"J", environment="G")
    assert made.match() == [] and made.forks(2) > 0


def test_workers_of_many_environments_do_not_pile_up() -> None:
    made = pool()
    for number in range(40):
        name = b"w%d" % number
        ready(made, name, now_ms=number)
        worker = made.acquire(b"J", environment=str(number))
        assert worker is not None
        made.release(name, number)
    asked = made.expire(50)  # long before the time of any of them
    assert asked == [b"w%d" % number for number in range(40 - 2 * 3 - 8)]
    assert made.expire(51) == []
    assert len(made.expire(50 + IDLE_KILL_MS)) == 14 - 3


def test_the_last_to_become_idle_works_next() -> None:
    made = pool()
    ready(made, b"a", b"b")
    one = made.acquire(b"J")
    two = made.acquire(b"J")
    assert one is not None and two is not None
    made.release(two.worker_id, 1)
    made.release(one.worker_id, 2)
    assert made.acquire(b"J") is one


def test_a_replacement_is_forked_when_one_dies() -> None:
    made = pool()
    ready(made, b"a", b"b", b"c")
    busy = made.acquire(b"J")
    assert busy is not None
    assert made.forks(0) == 0
    assert not made.gone(busy.worker_id, 0)
    assert made.forks(0) == 1


def test_actors_do_not_use_up_the_warm_workers() -> None:
    made = pool()
    ready(made, b"a", b"b", b"c")
    assert made.acquire(b"J", dedicated=True) is not None
    assert made.forks(0) == 1


def test_a_blocked_worker_gets_a_replacement() -> None:
    made = pool()
    ready(made, b"a", b"b", b"c")
    one = made.acquire(b"J")
    assert one is not None
    made.block(one.worker_id, True)
    made.block(one.worker_id, True)
    assert made.forks(0) == 1
    made.block(one.worker_id, False)
    assert made.forks(0) == 0


def test_requests_are_served_in_order_as_far_as_jobs_allow() -> None:
    made = pool()
    ready(made, b"a")
    worker = made.acquire(b"J")
    assert worker is not None
    for token, job in ((1, b"K"), (2, b"J"), (3, b"J")):
        made.request(token, job)
        made.request(token, job)
    assert made.match() == []
    made.release(b"a", 1)
    assert [(token, found.worker_id) for token, found in made.match()] == [(2, b"a")]
    ready(made, b"b", b"c")
    made.cancel(3)
    made.cancel(3)
    assert [token for token, _ in made.match()] == [1]
    assert made.requests == 0


def test_waiting_requests_fork_workers() -> None:
    made = pool()
    for token in range(3):
        made.request(token, b"J")
    assert made.forks(0) == 4  # one for each, and a fresh one; more do not start at the same time
    for token in range(3):
        made.cancel(token)
    assert made.forks(0) == 3


def test_surplus_idle_workers_are_asked_to_exit() -> None:
    made = pool()
    names = [b"%d" % number for number in range(6)]
    ready(made, *names)
    for name in names:
        worker = made.acquire(b"J" if name < b"4" else b"K")
        assert worker is not None
    for name in names[:5]:
        made.release(name, 100)
    assert made.expire(100 + IDLE_KILL_MS - 1) == []
    asked = made.expire(100 + IDLE_KILL_MS)
    assert len(asked) == 3
    assert all(made.workers[name].state is State.LEAVING for name in asked)
    assert made.acquire(b"J") is not None or made.acquire(b"K") is not None
    # One leaves, the others own something and stay: later they may be used again.
    made.gone(asked[0], 200)
    assert made.expire(100 + IDLE_KILL_MS) == []
    made.expire(100 + 3 * IDLE_KILL_MS)
    assert made.workers[asked[1]].state is State.IDLE


def test_fresh_workers_are_not_asked_to_exit() -> None:
    made = pool(cpus=0, extra=1)
    ready(made, b"a", b"b")
    assert made.expire(IDLE_KILL_MS) == [b"a"]
    assert made.expire(2 * IDLE_KILL_MS) == []


def test_workers_that_do_not_start_slow_the_pool_down() -> None:
    made = pool()
    now_ms = 0.0
    told = 0
    for number in range(1, 3 * FAILURES_MAX):
        name = b"%d" % number
        made.started(name, now_ms)
        told += made.gone(name, now_ms)
        if number == 1:
            assert made.retry_in_ms(now_ms) is None
            assert made.forks(now_ms) == 1
            continue
        assert made.forks(now_ms) == 0
        pause_ms = made.retry_in_ms(now_ms)
        assert pause_ms is not None
        assert pause_ms >= BACKOFF_MS.first
        now_ms += pause_ms
        assert made.forks(now_ms) == 1
        assert made.retry_in_ms(now_ms) is None
    assert told == 1
    ready(made, b"good", now_ms=now_ms)
    assert made.failures == 0
    assert made.forks(now_ms) == 2


def test_workers_over_the_start_timeout_are_reported() -> None:
    made = pool()
    made.started(b"a", 0)
    made.started(b"b", 50)
    assert made.late(100, 60.0) == [b"a"]


def test_invalid_calls_are_ignored() -> None:
    made = pool()
    assert not made.registered(b"x", 0)
    assert not made.gone(b"x", 0)
    made.release(b"x", 0)
    made.retire(b"x")
    made.block(b"x", True)
    ready(made, b"a")
    assert not made.registered(b"a", 0)
    made.release(b"a", 5)
    assert made.workers[b"a"].state is State.IDLE


def test_a_retired_worker_is_not_used_again() -> None:
    made = pool()
    ready(made, b"a", b"b")
    made.retire(b"a")
    worker = made.acquire(b"J")
    assert worker is not None and worker.worker_id == b"b"
    made.retire(b"b")
    made.release(b"b", 1)
    made.expire(10 * IDLE_KILL_MS)
    assert made.acquire(b"J") is None
    assert made.forks(0) == 3


def used(made: WorkerPool, *names: bytes) -> None:
    """Workers that have served job J and idle."""
    ready(made, *names)
    for _ in names:
        assert made.acquire(b"J") is not None
    for name in names:
        made.release(name, 1)


def test_excluded_workers_are_not_assigned() -> None:
    made = pool(cpus=1, extra=0)
    used(made, b"a")
    made.request("x", b"J", excluded=(b"a",))
    assert made.match() == [] and made.forks(1) == 1
    made.request("y", b"J")
    assert [(token, worker.worker_id) for token, worker in made.match()] == [("y", b"a")]
    ready(made, b"b")
    assert [(token, worker.worker_id) for token, worker in made.match()] == [("x", b"b")]


def test_owners_are_reused_only_at_the_cap() -> None:
    made = pool(cpus=1, extra=0)
    names = [b"%d" % number for number in range(OWNERS_MIN)]
    for name in names:
        used(made, name)
        made.request("x", b"J")
        assert [worker.worker_id for _, worker in made.match()] == [name]
        made.owns(name, True)  # while it works
        made.release(name, 2)
        if name != names[-1]:
            assert made.acquire(b"J") is None
            made.request("x", b"J")
            assert made.match() == [] and made.forks(2) >= 1
            made.cancel("x")
    assert made.acquire(b"J", dedicated=True) is None
    again = made.acquire(b"J")
    assert again is not None and again.worker_id == names[-1]
    made.release(names[-1], 3)
    made.owns(names[0], False)  # while it idles
    assert made.acquire(b"J") is made.workers[names[0]]
    assert made.acquire(b"J") is None
    assert made.expire(1e9) == []  # none of them is asked to leave


@pytest.mark.parametrize("leases", [20, 200])
def test_the_spare_workers_do_not_become_owners_beyond_the_cap(leases: int) -> None:
    made = pool(cpus=2, extra=1)
    for _ in range(leases):
        ready(made, *(b"%d" % (len(made.workers) + i) for i in range(made.forks(0))))
        worker = made.acquire(b"J")
        assert worker is not None
        made.owns(worker.worker_id, True)
        made.release(worker.worker_id, 0)
    assert sum(worker.owns for worker in made.workers.values()) == OWNERS_MIN


def test_owners_are_reused_when_workers_fail_to_start() -> None:
    made = pool(cpus=1, extra=0)
    used(made, b"a")
    made.owns(b"a", True)
    for name in (b"x", b"y"):
        made.started(name, 2)
        made.gone(name, 2)
    assert made.acquire(b"J") is made.workers[b"a"]


def test_a_keeping_worker_gets_no_lease() -> None:
    made = pool(cpus=1, extra=0)
    ready(made, b"a")
    assert made.acquire(b"J") is not None
    assert made.keep(b"a", 1, spare=False) is None
    assert made.forks(1) == 1
    made.release(b"a", 2)
    made.expire(1e9)
    assert made.acquire(b"J") is None and made.workers[b"a"].state is State.KEEPING
    assert not made.gone(b"a", 3)


def test_workers_that_stay_for_unknown_holders_are_capped() -> None:
    made = pool(cpus=1, extra=0)
    asked = []
    for number in range(SPARE_HOLDERS_MAX + 2):
        name = b"%d" % number
        ready(made, name)
        assert made.acquire(b"J") is not None
        made.keep(name, 1, spare=False)
        asked.append(made.keep(name, 1, spare=True))
    assert asked == [None] * SPARE_HOLDERS_MAX + [b"0", b"1"]


def test_another_interpreter_gets_its_own_workers_and_is_blamed_for_their_deaths() -> None:
    pool = WorkerPool(0, 1, 1000.0)
    pool.started(b"fresh", 0.0)
    pool.registered(b"fresh", 0.0)
    for token in (1, 2):
        pool.request(token, b"job", environment="env", python="python")
    assert pool.match() == [] and pool.forks(0.0) == 0
    for request, worker_id in zip(pool.launches(), (b"good", b"bad"), strict=True):
        pool.launched(worker_id, request, 0.0)
    assert pool.launches() == []
    pool.registered(b"good", 0.0)
    assert [(token, worker.worker_id) for token, worker in pool.match()] == [(1, b"good")]
    for given_up in ([], [], [2]):
        assert pool.launch_failed(b"bad") == given_up
        assert not pool.gone(b"bad", 0.0) and pool.failures == 0
        (request,) = pool.launches()
        pool.launched(b"bad", request, 0.0)


def launch_all(pool, names):
    requests = pool.launches()
    assert len(requests) == len(names)
    for name, request in zip(names, requests):
        pool.launched(name, request, 0)
        pool.registered(name, 0)


def test_requests_get_workers_by_their_libraries():
    pool = WorkerPool(4, 1, 10_000)
    for name in (b"imported", b"used", b"fresh"):
        pool.started(name, 0)
        pool.registered(name, 0)
        if name != b"fresh":
            pool.acquire(b"job")
    pool.imported(b"imported")
    pool.release(b"imported", 0)
    pool.release(b"used", 0)
    for token in ("first actor", "second actor"):
        pool.request(token, b"job", dedicated=True, preload="numpy")
    pool.request("task", b"job", preload="numpy")
    assert [(token, x.worker_id) for token, x in pool.match()] == [("first actor", b"imported"), ("task", b"used")]
    launch_all(pool, [b"preloaded"])
    pool.stop_preloading(["second actor"], barred=True)
    assert [(token, x.worker_id) for token, x in pool.match()] == [("second actor", b"fresh")]


def test_a_preloaded_worker_that_does_not_start_costs_no_request():
    pool = WorkerPool(0, 0, 10_000)
    pool.request("actor", b"job", dedicated=True, preload="numpy")
    pool.launched(b"dies", pool.launches()[0], 0)
    assert pool.forks(0) == 0 and pool.launch_failed(b"dies") == []
    pool.gone(b"dies", 0)
    assert pool.launches() == [] and pool.forks(0) == 1


def test_launches_that_wait_for_a_library_server_hold_up_no_other():
    pool = WorkerPool(0, 0, 10_000)
    for number in range(8):
        pool.request(number, b"job", dedicated=True, python="other", preload="torch")
    for request in pool.launches():
        pool.launched(bytes([request.token]), request, 0)
    pool.request("plain", b"job", dedicated=True, python="other")
    assert [request.token for request in pool.launches()] == ["plain"]


def test_one_spare_is_kept_and_taken_last():
    pool = WorkerPool(0, 0, 10)
    pool.spares = {(b"job", ""): Request(None, b"job", False, "", (), "", "numpy")}
    launch_all(pool, [b"first"])
    assert pool.launches() == [] and pool.expire(100) == []
    assert pool.acquire(b"job").worker_id == b"first"
    pool.launched(b"second", pool.launches()[0], 0)
    pool.release(b"first", 0)
    pool.registered(b"second", 0)
    assert pool.acquire(b"job").worker_id == b"first"
    pool.spares = {}
    assert pool.expire(100) == [b"second"]
