"""The logic of the history: its bounds, what follows from the tables, and how incidents end."""

from __future__ import annotations

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from ftray.gcs.history import buffer, storage
from ftray.gcs.history.buffer import Buffer, WriteRate
from ftray.gcs.history.cluster_events import ClusterEvents
from ftray.gcs.history.events import Event, Example, clip, node_fault
from ftray.gcs.history.incidents import event_row, incidents, outcomes_of_jobs
from ftray.gcs.state import commands as c
from ftray.gcs.state.namespaces import JOB_SUBMISSIONS, JOB_SUPERVISORS
from ftray.gcs.state.state import GcsState
from ftray.gcs.state.submissions import NAMESPACE as SUBMISSIONS
from ftray.operations.admin import job_records

NODE, OTHER, WORKER, ACTOR = (bytes([number]) * 16 for number in range(1, 5))
FAULT = node_fault(NODE, 1)


def incidents_of(events):
    return incidents(map(event_row, events))[::-1]


def test_a_buffer_is_bounded_and_counts_what_it_drops():
    held = Buffer()
    count = 2_000
    for number in range(count):
        held.add(Event(number, "tasks_interrupted", fault=FAULT, examples=(Example(b"", str(number)),)))
        held.add(Event(number, "worker_crashed", fault=f"worker:{number}"))
    batches = held.take()
    (merged,), (*crashes, dropped) = batches[storage.NODES].events, batches[storage.PROCESSES].events
    assert (merged.count, merged.time_s, merged.until_s, len(merged.examples)) == (count, 0, count - 1, 5)
    assert (len(crashes), dropped.count) == (buffer.EVENTS_MAX, count - buffer.EVENTS_MAX)
    assert not held


def test_writes_are_spaced_after_a_burst():
    rate = WriteRate(3, 100.0)
    assert [rate.reserve(0.0) for _ in range(5)] == [0, 0, 0, 100, 200]
    assert [rate.reserve(9_000.0) for _ in range(4)] == [0, 0, 0, 100]


@given(st.lists(st.tuples(st.sampled_from([*storage.LIMITS, b"?"]), st.integers(1, 700_000))))
def test_retention_keeps_the_latest_arrivals_of_each_stream(writes):
    retention = storage.Retention()
    stored = {}
    for number, (stream, size_bytes) in enumerate(writes):
        key = storage.key_of(stream, 1_000 - number, NODE, number)  # The writer's clock runs backwards.
        stored[key] = size_bytes
        retention.on_key(key, size_bytes)
        for old in retention.excess():
            del stored[old]
            retention.on_key(old, None)
        assert key in stored
        for each, limits in storage.LIMITS.items():
            assert sum(size for name, size in stored.items() if name[:1] == each) <= limits.size_bytes


@pytest.mark.parametrize("value", [b"", b"\xc1", msgspec.msgpack.encode({"version": 2, "revision": 1})])
def test_an_unreadable_batch_is_empty(value):
    assert storage.decode_batch(value) == storage.Batch(storage.VERSION)


def test_kinds_and_fields_of_a_later_release_are_tolerated():
    event = {"time_s": 1.0, "kind": "disk_failed", "fault": FAULT, "disk": "sda"}
    (found,) = storage.decode_batch(msgspec.msgpack.encode({"version": 1, "events": [event]})).events
    assert (event_row(found)["message"], incidents_of([found])) == ("disk_failed", [])


def test_clipped_text_is_short_valid_and_keeps_both_ends():
    text = clip("first \udcff" + "x" * 1_000 + "last", 60)
    assert (text.encode()[:5], text[-4:], len(text) < 70) == (b"first", "last", True)


def owners(time_s, kind, count):
    return Event(time_s, kind, "", FAULT, OTHER, WORKER, b"job1", count=count)


@pytest.mark.parametrize(
    "end",
    [
        Event(9, "job_finished", job_id=b"job1"),
        Event(9, "worker_crashed", fault="worker:x", worker_id=WORKER),
        Event(9, "node_dead", fault=node_fault(OTHER, 1), node_id=OTHER),
    ],
)
def test_the_losses_of_a_dead_owner_end_with_it(end):
    events = [Event(1, "node_dead", "", FAULT, NODE), owners(1, "tasks_interrupted", 3), owners(2, "tasks_retried", 1)]
    assert incidents_of(events)[0]["state"] == "recovering"
    incident = incidents_of([*events, end])[0]
    assert (incident["state"], incident["recovery_s"]) == ("recovered", 1)
    assert incident["losses"][0]["summary"] == "3 tasks interrupted: 1 retried and finished, 2 no longer needed"


def test_merged_outcomes_are_divided_among_the_silences_of_a_node():
    suspect, back = (
        lambda time_s, kind=kind: Event(time_s, kind, "", FAULT) for kind in ("node_suspect", "node_responsive")
    )
    events = [suspect(1), owners(2, "tasks_interrupted", 2), back(3), suspect(4), owners(5, "tasks_interrupted", 3)]
    first, second = incidents_of([*events, back(6), owners(7, "tasks_retried", 4)])
    assert [(each["losses"][0]["recovered"], each["state"]) for each in (first, second)] == [
        (2, "recovered"), (2, "recovering"),
    ]  # fmt: skip


def test_merged_outcomes_may_begin_before_the_incident_of_the_last():
    silence = [
        Event(1, "node_suspect", "", FAULT),
        owners(2, "tasks_interrupted", 1),
        Event(3, "node_responsive", "", FAULT),
    ]
    death = [Event(5, "node_dead", "", FAULT, NODE), owners(6, "tasks_interrupted", 1)]
    outcomes = buffer.merged(owners(4, "tasks_retried", 1), owners(7, "tasks_retried", 1))
    found = incidents_of([*silence, outcomes, *death])
    assert [(x["start_s"], x["state"], x["losses"][0]["recovered"]) for x in found] == [
        (1, "recovered", 1), (5, "recovered", 1),
    ]  # fmt: skip


class Head:
    def __init__(self):
        self.state = GcsState(bytes(16))
        self.events = []
        self.restart()

    def restart(self):
        self.tables = ClusterEvents(self.state.store, self.state.revision, tuple)

    def apply(self, *commands):
        for command in commands:
            assert self.state.apply(b"", 0, command).ok
            self.events += self.tables.on_command(self.state.take_changes(), self.state.revision)


def head_with_a_submitted_job():
    head = Head()
    head.apply(
        *(c.RegisterNode(each, "", {}, {}, 1, "host", 1) for each in (NODE, OTHER)),
        c.AddJob(b"hold", b"h" * 16, 1, OTHER, "", SUBMISSIONS),
        c.RegisterActor(
            actor_id=ACTOR, job_id=b"hold", owner_worker_id=None, owner_node_id=OTHER, class_name="JobSupervisor",
            name="nightly#1234abcd", namespace=SUBMISSIONS, max_restarts=1, detached=True, resources={}, creation=b"x",
        ),
        c.ActorPlacing(ACTOR, 0, NODE),
        c.ActorAlive(ACTOR, 0, WORKER, "", NODE, 1),
        c.AddJob(b"job1", b"d" * 16, 2, NODE, "train.py", "default"),
        c.JobKvPut(b"job1", JOB_SUPERVISORS, b"job1", ACTOR, True),
    )  # fmt: skip
    return head


@pytest.mark.parametrize("from_snapshot", [False, True])
def test_a_job_that_is_stopped_by_request_has_not_failed(from_snapshot):
    head = head_with_a_submitted_job()
    submission = job_records.Submission("nightly", ACTOR, 0, None)
    head.apply(c.KvPut(JOB_SUBMISSIONS, job_records.key_of(submission, job_records.STOP), b""))
    if from_snapshot:
        head.restart()
    head.apply(c.FinishJob(b"job1", c.DeathCauseRecord(reason="its connection was closed")))
    assert [each.kind for each in head.events] == ["job_started", "job_finished"]


@pytest.mark.parametrize("from_snapshot", [False, True])
def test_the_driver_of_a_submitted_job_is_lost_once_and_restarted(from_snapshot):
    head = head_with_a_submitted_job()
    head.apply(c.MarkNodeDead(NODE, 1, c.DeathCauseRecord(NODE.hex(), what="node", reason="no power")))
    if from_snapshot:
        head.restart()
    head.apply(c.ActorPlacing(ACTOR, 1, OTHER), c.ActorAlive(ACTOR, 1, b"w" * 16, "", OTHER, 1))
    (incident,) = incidents_of(head.events)
    (loss,) = incident["losses"]
    assert (incident["kind"], incident["state"], loss["summary"]) == (
        "node_dead",
        "recovered",
        "1 driver lost: 1 restarted",
    )
    assert [(each["name"], each["node_id"]) for each in loss["examples"]] == [("nightly", OTHER.hex())]
    (job,) = outcomes_of_jobs(map(event_row, head.events)).values()
    assert (job["failed"], job["reason"]) == (True, "its driver died with its node: no power")
