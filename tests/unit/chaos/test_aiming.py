"""The default plan for a user's program (ftray/chaos/scripts/aiming.py)."""

from __future__ import annotations

from itertools import islice
from random import Random

from ftray.chaos.scripts.aiming import Site, aims, gaps
from ftray.chaos.verdicts.diagnosis import Callee

TOTALS = Callee("Totals", actor=True, retries=-1, restarts=1)
READ = Site("Totals.read", TOTALS, 1)
ADD = Site("Totals.add", TOTALS, 30)
FETCH = Site("fetch", Callee("fetch"), 10, 200)
WRITE = Site("write", Callee("write"), 1)


def test_the_first_faults_reach_each_function_and_actor_late_in_its_calls() -> None:
    first = list(islice(aims([FETCH, ADD, READ, WRITE], Random(1)), 5))
    assert [(aim.target, aim.site, aim.moment) for aim in first] == [
        ("actor", ADD, "end"), ("worker", WRITE, "end"), ("worker", FETCH, "end"), ("node", ADD, "end"),
        ("worker", FETCH, "middle"),
    ]  # fmt: skip
    assert first[0].call > 15
    assert gaps([FETCH, ADD, WRITE], first) == []
    assert "during Totals.read, which no fault struck" in gaps([FETCH, ADD, READ, WRITE], first)[0]
    assert "fetch, write, which no fault struck" in gaps([FETCH, ADD, WRITE], first[:1])[0]


def test_nothing_can_hit_a_task_without_a_retry_to_spend() -> None:
    once = Site("pay", Callee("pay", retries=0), 5)
    spent = Site("flaky", Callee("flaky", retries=2), 5, attempts=2)
    plan = list(islice(aims([once, FETCH, spent], Random(1)), 200))
    assert {(aim.target, aim.site) for aim in plan} == {("worker", FETCH)}
    assert all(1 <= aim.call <= 10 and aim.moment != "after" for aim in plan)
    assert list(aims([once], Random(1))) == []
    assert "flaky, pay, which has no retries left" in gaps([once, FETCH, spent], plan)[0]


def test_without_machines_only_workers_and_actors_are_hit() -> None:
    plan = islice(aims([FETCH, ADD, READ, WRITE], Random(1), machines=False), 200)
    assert {aim.target for aim in plan} == {"worker", "actor"}
