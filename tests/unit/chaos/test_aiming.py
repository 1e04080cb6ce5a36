"""The default plan for a user's program (ftray/chaos/aiming.py)."""

from __future__ import annotations

from itertools import islice
from random import Random

from ftray.chaos.aiming import Site, gaps, ranked
from ftray.chaos.verdicts.diagnosis import Callee

TOTALS = Callee("Totals", actor=True, retries=-1, restarts=1)
READ = Site("Totals.read", TOTALS, 1)
ADD = Site("Totals.add", TOTALS, 30)
FETCH = Site("fetch", Callee("fetch"), 10, 200)
WRITE = Site("write", Callee("write"), 1)


def test_the_first_faults_reach_each_function_and_actor_late_in_its_calls() -> None:
    first = list(islice(ranked([FETCH, ADD, READ, WRITE], Random(1)), 5))
    assert [(aim.kind.target, aim.name, aim.moment) for aim in first] == [
        ("actor", ADD.name, "ran"), ("worker", WRITE.name, "ran"), ("worker", FETCH.name, "ran"),
        ("node", ADD.name, "ran"), ("worker", FETCH.name, "during"),
    ]  # fmt: skip
    assert first[0].call > 15
    assert gaps([FETCH, ADD, WRITE], first) == []
    assert "during Totals.read, which no fault struck" in gaps([FETCH, ADD, READ, WRITE], first)[0]
    assert "fetch, write, which no fault struck" in gaps([FETCH, ADD, WRITE], first[:1])[0]


def test_nothing_can_hit_a_task_without_a_retry_to_spend() -> None:
    once = Site("pay", Callee("pay", retries=0), 5)
    spent = Site("flaky", Callee("flaky", retries=2), 5, attempts=2)
    plan = list(islice(ranked([once, FETCH, spent], Random(1)), 200))
    assert {(aim.kind.target, aim.name) for aim in plan} == {("worker", FETCH.name)}
    assert all(1 <= aim.call <= 10 and aim.moment != "replied" for aim in plan)
    assert list(ranked([once], Random(1))) == []
    assert "flaky, pay, which has no retries left" in gaps([once, FETCH, spent], plan)[0]


def test_without_machines_only_workers_and_actors_are_hit() -> None:
    plan = islice(ranked([FETCH, ADD, READ, WRITE], Random(1), machines=False), 200)
    assert {aim.kind.target for aim in plan} == {"worker", "actor"}
