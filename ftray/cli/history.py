"""`ftray history`: prints a cluster's faults, what each one cost, and how its jobs ended.

Role: shell around `admin/history.py`.
"""

from __future__ import annotations

from typing import Any

import click

from ftray.base.wire.text import one_line, visible
from ftray.cli.options import Connect, on_cluster
from ftray.cli.tables import Rows, console, date_time
from ftray.gcs.history.costs import duration

COLOURS = {"recovered": "green", "recovering": "yellow", "lost": "red", "warning": "yellow", "error": "red"}
OUTCOMES = {"PENDING": "running", "RUNNING": "running", "SUCCEEDED": "finished", "STOPPED": "stopped"}
TITLE_CHARS_MAX = 300


def _show_events(answer: dict[str, Any]) -> None:
    if not answer["events"]:
        click.echo("No events.")
        return
    rows = Rows("TIME", "KIND", "FAULT", "MESSAGE")
    for event in answer["events"]:
        fault = " ".join(part[:12] for part in event["fault"].split(":")[:2])
        rows.add(
            date_time(event["time_s"]), event["kind"], fault, event["message"], style=COLOURS.get(event["severity"], "")
        )
    console().print(rows)
    _show_rest(answer["total"] - len(answer["events"]), "events")


def _show(answer: dict[str, Any]) -> None:
    if "events" in answer:
        return _show_events(answer)
    for incident in reversed(answer["incidents"]):
        _show_incident(incident)
    if not answer["incidents"]:
        click.echo("No incidents.")
    _show_rest(answer["total"] - len(answer["incidents"]), "incidents")
    if answer["jobs"]:
        rows = Rows("JOB", "STARTED", "DURATION", "USEFUL", "REPEATED", "WAITING", "ENTRYPOINT", "OUTCOME")
        for job in reversed(answer["jobs"]):
            start_s = job["start_s"]
            end_s = job["end_s"]
            verb = "restarted" if job["restarted"] else "failed"
            outcome = f"{verb}: {one_line(job['reason'])}" if job["failed"] else OUTCOMES[job["status"]]
            name = f"{job['job_id']} {visible(job['submission_id'] or '', 40)}".strip()
            took = duration(end_s - start_s) if start_s and end_s else ""
            cost = [duration(job["cost"][x]) if job["cost"] else "" for x in ("useful_s", "repeated_s", "waiting_s")]
            started = date_time(start_s) if start_s else ""
            cells = name, started, took, *cost, visible(job["entrypoint"], 40), outcome
            rows.add(*cells, style="yellow" if job["restarted"] else "red" if job["failed"] else "")
        click.echo()
        console().print(rows)
        _show_rest(answer["total_jobs"] - len(answer["jobs"]), "jobs")


def _show_incident(incident: dict[str, Any]) -> None:
    state = incident["state"]
    took_s = incident["recovery_s"]
    label = click.style(f"{state} in {duration(took_s)}" if took_s else state, fg=COLOURS[state])
    click.echo(f"{date_time(incident['start_s'])}  [{label}]  {visible(incident['title'], TITLE_CHARS_MAX)}")
    for event in incident["events"]:
        if event["kind"] in ("leader_changed", "node_rejoined") and event["kind"] != incident["kind"]:
            click.echo(f"    {visible(event['message'])}")
    for loss in incident["losses"]:
        names = ", ".join(dict.fromkeys(filter(None, (_example(loss, each) for each in loss["examples"]))))
        click.echo(f"    {loss['summary']}" + (f" ({visible(names)})" if names else ""))


def _example(loss: dict[str, Any], example: dict[str, Any]) -> str:
    if example["outcome"] == f"{loss['subject']}_restarted":
        return f"{example['name']} on node {example['node_id'][:12]} after {duration(example['after_s'])}"
    return str(example["name"])


def _show_rest(count: int, noun: str) -> None:
    if count:
        click.echo(f"Older {noun} not shown: {count}. Raise --limit to see them.")


@click.command("history")
@click.option("--events", "as_events", is_flag=True, help="List the individual events instead of incidents.")
@click.option(
    "--limit",
    type=click.IntRange(min=1),
    default=20,
    show_default=True,
    help="Show this many of the newest incidents and jobs, or events.",
)
@on_cluster(_show)
def command(connect: Connect, as_events: bool, limit: int) -> dict[str, Any]:
    """Show each fault with what was lost and how it was recovered, and how jobs ended and what they cost.

    Works from any machine, with --address and FTRAY_TOKEN. Times are in this machine's time zone.

    \b
    Examples:
      ftray history
      ftray history --events --limit 100
      ftray history --address 10.0.0.5:6380 --json

    \b
    Exit codes:
      0  shown
      1  no head answers, or the token is wrong
      3  no cluster was found
    """
    from ftray.base.wire.filters import LIMIT_MAX
    from ftray.gcs.history.incidents import outcomes_of_jobs
    from ftray.operations.admin.driver_deaths import next_start
    from ftray.operations.admin.history import incidents, read_history, with_costs
    from ftray.operations.admin.job_outcomes import with_status
    from ftray.operations.admin.names import submitted_jobs
    from ftray.operations.admin.state import ClusterState

    with connect() as connection:
        events = read_history(connection)
        if as_events:
            return {"events": events[-limit:], "total": len(events)}
        jobs = [{"job_id": job_id, **each} for job_id, each in reversed(outcomes_of_jobs(events).items())]
        listed = {row["job_id"]: row for row in ClusterState(connection).list("jobs", (), LIMIT_MAX)["rows"]}
        submitted = submitted_jobs(connection)
        for job in jobs[:limit]:
            records = submitted.get(job["job_id"])
            job["submission_id"] = records and records.submission.submission_id
            job["restarted"] = bool(records and next_start(records, job["job_id"]))
        shown = [with_status(job, listed.get(job["job_id"])) for job in with_costs(connection, jobs[:limit])]
    found = incidents(events)
    return {"incidents": found[:limit], "total": len(found), "jobs": shown, "total_jobs": len(jobs)}
