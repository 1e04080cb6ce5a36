"""Completes the deaths of submitted jobs' drivers in a history with what became of their jobs.

Role: pure. A head records a driver that dies on a live node as dead for good, since it cannot know whether the job will
start again. The job's own records can tell. If its supervisor has died too, that loss stands for the driver.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from ftray.operations.admin.job_records import Attempt, Job

Row = dict[str, Any]


def next_start(job: Job, job_id: str) -> Attempt | None:
    """The start of the entrypoint that has followed the one of this driver."""
    return next((each for each in job.attempts if each.incarnation > _incarnation(job, job_id)), None)


def _incarnation(job: Job, job_id: str) -> int:
    return next(driver.incarnation for driver in job.drivers if driver.job_id.hex() == job_id)


def with_restarts(events: Sequence[Row], jobs: Mapping[str, Job]) -> list[Row]:
    """`events` are oldest first, and `jobs` has the submitted jobs by the ids of their drivers."""
    supervisor_faults = _supervisor_faults(events, jobs)
    deaths = (each for each in events if each["kind"] == "driver_died" and each["fault"].startswith("worker:"))
    drivers = {each["fault"]: each["job_id"] for each in deaths if each["job_id"] in jobs}
    found = []
    for event in events:
        job_id = drivers.get(event["fault"], "")
        if job_id in supervisor_faults:
            if event["kind"] not in ("drivers_lost", "drivers_failed"):
                found.append(event | {"fault": supervisor_faults[job_id]})
        elif job_id and event["kind"] == "drivers_failed":
            found += _outcome(event, jobs[job_id], job_id)
        else:
            found.append(event)
    return found


def _supervisor_faults(events: Sequence[Row], jobs: Mapping[str, Job]) -> dict[str, str]:
    """By a driver's job id: the first fault that hit its supervisor while it was the job's latest driver."""
    latest: dict[str, str] = {}
    faults: dict[str, str] = {}
    for event in events:
        if event["kind"] == "job_started" and event["job_id"] in jobs:
            latest[jobs[event["job_id"]].submission.supervisor.hex()] = event["job_id"]
        elif event["kind"] == "drivers_lost":
            for example in event["examples"]:
                if example["id"] in latest:
                    faults[latest.pop(example["id"])] = event["fault"]
    return faults


def _outcome(failure: Row, job: Job, job_id: str) -> list[Row]:
    """The outcome of a driver's loss. There is none while its job is about to start again."""
    if (start := next_start(job, job_id)) is None:
        return [] if job.outcome is None and job.resumes(_incarnation(job, job_id)) else [failure]
    time_s = max(failure["time_s"], start.time_ms / 1000)
    place = {"node_id": start.node_id.hex(), "after_s": time_s - failure["time_s"]}
    restart = {"kind": "drivers_restarted", "severity": "info", "message": "1 driver restarted", "until_s": time_s}
    return [failure | restart | {"examples": [each | place for each in failure["examples"]]}]
