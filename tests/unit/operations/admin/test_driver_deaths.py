"""What the history and the verdict on a cluster's health say of a submitted job whose driver dies."""

from __future__ import annotations

import pytest

from ftray.gcs.history.events import Event, Example, node_fault, worker_fault
from ftray.gcs.history.incidents import event_row, incidents
from ftray.operations.admin import health
from ftray.operations.admin import job_records as r
from ftray.operations.admin.driver_deaths import with_restarts
from ftray.raylet.waits.explanations import CYCLE

NODE, SUPERVISOR, DRIVER = (bytes([number]) * 16 for number in range(1, 4))
JOB = b"job1"
KILLED = worker_fault(DRIVER)
CALM = {"deadlocks": [], "waits": [], "nodes": [], "gcs": None}


def counted(time_s, kind, fault, thing):
    return Event(time_s, kind, fault=fault, examples=(Example(thing, "nightly"),))


def driver_dies(time_s):
    return [
        Event(time_s, "driver_died", "the driver died", KILLED, job_id=JOB),
        counted(time_s, "drivers_lost", KILLED, JOB),
        counted(time_s, "drivers_failed", KILLED, JOB),
    ]


def supervisor_dies(time_s, kind, fault, outcome="drivers_restarted"):
    return [
        Event(time_s, kind, kind, fault),
        counted(time_s, "drivers_lost", fault, SUPERVISOR),
        counted(time_s + 1, outcome, fault, SUPERVISOR),
    ]


def incidents_of(events, starts, max_restarts=1, outcome=None):
    job = r.Job(
        r.Submission("nightly", SUPERVISOR, 0, r.JobRequest(entrypoint="true", max_restarts=max_restarts)),
        [r.Attempt(number, number * 9_000, NODE, "", ()) for number in range(starts)],
        [r.Driver(0, JOB, 1, 0, resumable=True)],
        outcome=outcome,
    )
    events = sorted([Event(1, "job_started", job_id=JOB), *events], key=lambda each: each.time_s)
    return incidents(with_restarts(list(map(event_row, events)), {JOB.hex(): job}))


def summaries(found):
    return [(each["kind"], each["state"], *(loss["summary"] for loss in each["losses"])) for each in found]


@pytest.mark.parametrize(
    ("others", "kind"),
    [
        (supervisor_dies(6, "actor_died", worker_fault(SUPERVISOR)), "driver_died"),
        (supervisor_dies(4, "node_drained", node_fault(NODE, 1)), "node_drained"),
        ([], "driver_died"),
    ],
    ids=["killed", "drained", "without the supervisor's events"],
)
def test_a_restarted_driver_is_lost_once_and_not_for_good(others, kind):
    found = incidents_of(driver_dies(5) + others, starts=2)
    assert summaries(found) == [(kind, "recovered", "1 driver lost: 1 restarted")]


def test_a_driver_is_dead_for_good_only_when_its_job_will_not_start_again():
    dead = [("driver_died", "lost", "1 driver lost: 1 dead for good")]
    assert summaries(incidents_of(driver_dies(5), 1)) == [("driver_died", "recovering", "1 driver lost: 1 waiting")]
    assert summaries(incidents_of(driver_dies(5), 1, max_restarts=0)) == dead
    assert summaries(incidents_of(driver_dies(5), 1, outcome=r.Outcome(r.FAILED, "", 0))) == dead
    with_supervisor = driver_dies(5) + supervisor_dies(4, "actor_died", worker_fault(SUPERVISOR), "drivers_failed")
    assert summaries(incidents_of(with_supervisor, 1, max_restarts=0)) == dead


@pytest.mark.parametrize(
    ("outcome", "title"), [("drivers_restarted", "Job restarted"), ("drivers_failed", "Work was lost")]
)
def test_a_node_that_has_taken_a_job_with_it_is_a_problem_for_a_while(outcome, title):
    found = incidents_of(supervisor_dies(5, "node_dead", node_fault(NODE, 1), outcome), starts=1)
    (problem,) = health.problems(CALM, found, 6 + health.RECENT_S)
    assert (problem["title"], problem["incident_id"]) == (title, found[0]["id"])
    assert health.problems(CALM, found, 7 + health.RECENT_S) == []


@pytest.mark.parametrize(
    ("kind", "titles"), [("node_dead", []), ("node_draining", []), ("node_suspect", ["Recovering"])]
)
def test_a_node_that_has_taken_nothing_is_a_problem_only_while_it_is_silent(kind, titles):
    found = incidents_of([Event(5, kind, kind, node_fault(NODE, 1))], starts=1)
    assert [each["title"] for each in health.problems(CALM, found, 6)] == titles


@pytest.mark.parametrize(("outcome", "stays"), [("actors_parked", False), ("actors_failed", True)])
def test_a_parked_actor_is_a_problem_only_until_it_is_restarted(outcome, stays):
    found = incidents_of([counted(5, kind, KILLED, JOB) for kind in ("actors_interrupted", outcome)], starts=1)
    assert len(health.problems(CALM, found, 6, has_parked_actors=True)) == 1
    assert len(health.problems(CALM, found, 6, has_parked_actors=False)) == stays


def test_a_cycle_is_one_problem_and_comes_after_the_errors():
    waits = [{"reason": reason} for reason in ("f waits for a CPU", f"a\nb\n{CYCLE}", f"b\na\n{CYCLE}")]
    nodes = [{"node": {"certificate": {"end_s": 1, "warning": "it expires soon"}}}]
    found = health.problems(CALM | {"waits": waits, "nodes": nodes}, [], 0)
    assert [each["reason"] for each in found] == ["it expires soon", f"a\nb\n{CYCLE}"]
