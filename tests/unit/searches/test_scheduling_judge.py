"""The scheduling oracle accepts the records of a correct scheduler, and names each kind of fault in other records."""

from __future__ import annotations

import heapq

import pytest
from click.testing import CliRunner
from hypothesis import given
from hypothesis import strategies as st

from property_tests.searches.commands.scheduling import scheduling
from property_tests.searches.scheduling.judge import Trait, judge, may_be_slow, repeated_tasks, slowdown
from property_tests.searches.scheduling.kinds import KINDS
from property_tests.searches.scheduling.record import Attempt, Level, Record, Request, Span, Work

SMALL = Work("small", 1_000)
PRODUCER = Work("producer", 100, stored_bytes=5)


def node(cpus, store=0, heap=0, blocked=0):
    """An empty record. The store and the memory hold 100 bytes."""
    return Record({"node": cpus}, 100, 100, levels=[Level(0.0, "node", store, heap, blocked)])


def add(record, work, start_ms, submitted_ms=0.0, **fields):
    request = Request(len(record.requests), work, submitted_ms, **fields)
    record.requests.append(request)
    if start_ms is not None:
        start(record, request, start_ms)
    return request


def start(record, request, start_ms):
    request.attempts.append(Attempt("node", start_ms, start_ms + request.work.duration_ms))
    record.end_ms = max(record.end_ms, request.attempts[-1].end_ms)


def in_a_row(record, count, start_ms=0, work=SMALL, **fields):
    return [add(record, work, start_ms + number * work.duration_ms, **fields) for number in range(count)]


def broken_rules(record, trait=Trait.NONE):
    return [finding.partition(":")[0] for finding in judge(record, trait)]


@given(
    cpus=st.integers(1, 4),
    tasks=st.lists(st.tuples(st.integers(1, 3_000), st.integers(0, 2), st.sets(st.integers(0, 20), max_size=2))),
)
def test_a_list_schedule_of_any_graph_passes(cpus, tasks):
    record = node(cpus)
    for number, (duration_ms, priority, inputs) in enumerate(tasks):
        arguments = tuple(each for each in inputs if each < number)
        add(record, Work("task", duration_ms, priority=priority), None, arguments=arguments)
    free_at_ms = [0.0] * cpus
    waiting = list(record.requests)
    while waiting:
        now_ms = max(free_at_ms[0], min(map(record.ready_ms, waiting)))
        ready = [each for each in waiting if record.ready_ms(each) <= now_ms]
        task = min(ready, key=lambda each: (-each.work.priority, record.ready_ms(each)))
        waiting.remove(task)
        start(record, task, now_ms)
        heapq.heapreplace(free_at_ms, task.attempts[0].end_ms)
    assert broken_rules(record, Trait.PLAIN_GRAPH) == []


@pytest.mark.parametrize(
    ("level", "later", "expected"),
    [
        ({}, {}, ["order"]),
        ({"store": 50}, {}, []),
        ({"heap": 50}, {}, []),
        ({}, {"work": Work("urgent", 1_000, priority=1)}, []),
        ({}, {"blocks_borrower": True}, []),
        ({}, {"owner": "other"}, []),
    ],
)
def test_later_tasks_go_first_only_for_a_reason(level, later, expected):
    record = node(1, **level)
    add(record, SMALL, 5_000)
    in_a_row(record, 5, **later)
    assert broken_rules(record) == expected


def test_a_higher_priority_must_not_wait_for_a_backlog():
    record = node(1)
    in_a_row(record, 5)
    add(record, Work("urgent", priority=1), 5_000, submitted_ms=500)
    assert broken_rules(record) == ["order"]


def test_a_step_of_a_chain_ranks_by_when_it_became_ready():
    record = node(1)
    for number in range(5):
        add(record, SMALL, number * 1_000, arguments=(number - 1,) if number else ())
    add(record, Work("plain"), 5_000, submitted_ms=500)
    (finding,) = judge(record)
    assert "plain#5 of main was ready at 0.500 s and waited 4.500 s without pressure, while 4 tasks" in finding


def test_a_reconstruction_keeps_its_rank_and_is_no_repeat():
    record = node(1)
    first = in_a_row(record, 6)[0]
    start(record, first, 6_000)
    assert list(repeated_tasks(record))
    first.attempts[0].lost_ms = 1_500
    assert broken_rules(record) == ["order"]
    assert not list(repeated_tasks(record))


def test_an_idle_cpu_is_reported_with_what_ran_beside_it():
    record = node(2, store=30)
    in_a_row(record, 2)
    assert list(judge(record)) == [
        "idle CPU: task small#1 of main was ready at 0.000 s and waited 1.000 s; for 1.000 s from 0.000 s it fitted a "
        "free CPU\n  At 0.500 s, node (2 CPUs) ran 1 small; store 30%, memory 0%, 0 blocked workers."
    ]


@pytest.mark.parametrize(
    ("level", "work", "fields", "may_wait"),
    [
        ({"store": 60}, PRODUCER, {}, True),
        ({"store": 20}, PRODUCER, {}, False),
        ({"store": 60}, SMALL, {}, False),
        ({"store": 60}, PRODUCER, {"awaited_ms": 1_000}, False),
        ({"heap": 55}, Work("hungry", heap_bytes=55), {}, True),
        ({"heap": 55}, Work("hungry", heap_bytes=1), {}, False),
        ({"blocked": 20}, SMALL, {}, False),
    ],
)
def test_a_shortage_excuses_only_a_task_that_adds_to_it_and_is_not_needed(level, work, fields, may_wait):
    record = node(1, **level)
    add(record, work, 2_000, **fields)
    assert broken_rules(record) == ([] if may_wait else ["idle CPU"])


@pytest.mark.parametrize(("busy_ms", "expected"), [(2_000, []), (500, ["idle CPU"])])
def test_an_idle_actor_must_be_fed_beside_a_full_store(busy_ms, expected):
    record = node(1, store=70)
    previous = add(record, Work("read", busy_ms, cpus=0), 0, kind="call")
    block = add(record, PRODUCER, 2_000)
    add(record, previous.work, 2_100, kind="call", follows=previous.number, arguments=(block.number,))
    assert broken_rules(record) == expected


def test_a_blocked_task_frees_its_cpu_and_a_lost_node_has_none():
    record = node(1)
    in_a_row(record, 2)[0].attempts[0].blocked.append(Span(100, 900))
    assert broken_rules(record) == ["idle CPU"]
    record.lost_nodes["node"] = 100
    assert broken_rules(record) == []


@pytest.mark.parametrize(("owner", "expected"), [("suspended", []), ("other", ["idle CPU"])])
def test_only_its_own_tasks_wait_for_a_suspended_driver(owner, expected):
    record = node(1)
    record.stuck["suspended"] = Span(0, 10_000)
    add(record, SMALL, 10_000, owner=owner)
    assert broken_rules(record) == expected


@pytest.mark.parametrize(("passing", "expected"), [(0, []), (1, ["starvation"])])
def test_a_group_may_reserve_cpus_and_waits_only_for_running_tasks(passing, expected):
    record = node(2)
    placed_ms = in_a_row(record, 1 + passing, submitted_ms=0)[-1].attempts[0].end_ms
    add(record, Work("group", 100, cpus=2), placed_ms, submitted_ms=100, kind="group")
    add(record, SMALL, placed_ms + 100)
    assert broken_rules(record) == expected


@pytest.mark.parametrize(("jobs", "expected"), [("aabb", []), ("aabbb", []), ("abbb", ["unfair share"])])
def test_each_busy_job_gets_its_share_in_whole_cpus(jobs, expected):
    record = node(len(jobs))
    for cpu, job in enumerate(jobs):
        in_a_row(record, 12, job=job, owner=f"parent{cpu}")
    assert broken_rules(record, Trait.BUSY_JOBS) == expected


def test_many_short_delays_exceed_grahams_bound():
    record = node(1)
    for number in range(20):
        add(record, Work("task", 100), number * 200)
    assert broken_rules(record, Trait.PLAIN_GRAPH) == ["Graham's bound"]


def test_a_pipeline_must_not_spill():
    record = node(1)
    record.spilled_bytes = 1
    assert broken_rules(record) == []
    assert broken_rules(record, Trait.PIPELINE) == ["spill"]


@pytest.mark.parametrize(
    ("store", "trait", "delay_ms", "is_slow"),
    [
        (10, Trait.NONE, 500, False),
        (10, Trait.NONE, 1_000, True),
        (90, Trait.NONE, 9_000, False),
        (90, Trait.PIPELINE, 2_000, False),
        (90, Trait.PIPELINE, 3_000, True),
        (90, Trait.HIDDEN_WAITS, 5_000, False),
        (90, Trait.HIDDEN_WAITS, 17_000, True),
    ],
)
def test_what_the_soft_limits_may_cost(store, trait, delay_ms, is_slow):
    limited = node(1)
    unlimited = node(1, store=store)
    in_a_row(limited, 10, delay_ms)
    in_a_row(unlimited, 10)
    assert (slowdown(limited, unlimited, trait) is not None) == is_slow
    assert may_be_slow(limited, trait) or not is_slow


def test_the_help_names_every_kind():
    assert set(scheduling.help.replace(",", " ").split()) >= set(KINDS)


@pytest.mark.parametrize(("kinds", "message"), [("chain", "there is no kind 'chain'"), ("none", "at least one kind")])
def test_wrong_kinds_are_refused(kinds, message):
    result = CliRunner().invoke(scheduling, ["--kinds", kinds])
    assert result.exit_code == 2
    assert message in result.output
