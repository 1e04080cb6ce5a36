"""Programs that fill a cluster, and then ask about it in Python, on the command line, or by HTTP."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable
from typing import Any

import ftray
from benchmarks.checks import check
from benchmarks.growth.actors import Counter
from benchmarks.growth.meter import Run
from benchmarks.growth.rows import COMMAND, HTTP
from benchmarks.growth.tasks import LINE, remote_echo
from ftray.job_submission import JobSubmissionClient
from ftray.util import metrics, state
from ftray.util.placement_group import placement_group, remove_placement_group

LIMIT = 100_000
POLL_S = 0.05
SERIES_PER_METRIC = 100


def ask(run: Run, expected: str, count: int, call: Callable[[], object] | None, command: str, route: str) -> None:
    """Asks one question through the run's interface, until the answer has the text `expected` at least `count` times.

    Processes report with a delay, so only the last answer is measured.
    """
    while True:
        with run.measured():
            if run.interface == COMMAND.label:
                program = [sys.executable, "-m", "ftray.cli", *command.split()]
                answer = subprocess.run(program, stdout=subprocess.PIPE, text=True, check=True).stdout
            elif run.interface == HTTP.label:
                answer = _fetch(run, route)
            else:
                assert call is not None
                answer = str(call())
        if answer.count(expected) >= count:
            return
        time.sleep(POLL_S)


def _fetch(run: Run, route: str) -> str:
    request = urllib.request.Request(run.cluster.dashboard_urls[0] + route, headers=_headers(run))
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request) as reply:
        return str(reply.read().decode())


def _headers(run: Run) -> dict[str, str]:
    return {"Authorization": f"Bearer {run.cluster.token}"}


def _ask_for_list(run: Run, kind: str, expected: str, count: int) -> None:
    def call() -> Any:
        return getattr(state, f"list_{kind}")(limit=LIMIT)

    ask(run, expected, count, call, f"list {kind.replace('_', '-')} -n {LIMIT}", f"/api/v0/{kind}?limit={LIMIT}")


def list_tasks(run: Run, size: int) -> None:
    echo = remote_echo(name=f"echo{size}x")
    ftray.get([echo.remote(i) for i in range(size)])
    _ask_for_list(run, "tasks", f"echo{size}x", size)


def list_waiting_tasks(run: Run, size: int) -> None:
    echo = remote_echo(name=f"echo{size}x", resources={"absent": 1})
    refs = [echo.remote(i) for i in range(size)]
    _ask_for_list(run, "tasks", f"echo{size}x", len(refs))
    ftray.cancel_all()


def summarize_tasks(run: Run, size: int) -> None:
    echo = remote_echo()
    ftray.get([echo.remote(i) for i in range(size)])
    ask(run, "lambda", 1, state.summarize_tasks, "summary tasks", "/api/summary/tasks")


def list_objects(run: Run, size: int) -> None:
    refs = [ftray.put(bytes(110_000)) for _ in range(size)]
    ask(
        run,
        "local reference",
        len(refs),
        lambda: state.list_objects(limit=LIMIT),
        f"memory -n {LIMIT}",
        f"/api/v0/objects?limit={LIMIT}",
    )


def list_actors(run: Run, size: int) -> None:
    cls: Any = ftray.remote(resources={"absent": 1})(Counter)
    actors = [cls.options(name=f"actor{size}x{i}").remote() for i in range(size)]
    _ask_for_list(run, "actors", f"actor{size}x", size)
    for actor in actors:
        ftray.kill(actor)


def list_groups(run: Run, size: int) -> None:
    groups = [placement_group([{"absent": 1}], name=f"group{size}x{i}") for i in range(size)]
    _ask_for_list(run, "placement_groups", f"group{size}x", size)
    for group in groups:
        remove_placement_group(group)


def timeline(run: Run, size: int) -> None:
    echo = remote_echo(name=f"echo{size}x")
    ftray.get([echo.remote(i) for i in range(size)])
    with tempfile.NamedTemporaryFile() as file:
        ask(run, "", 1, ftray.timeline, f"timeline -o {file.name}", "/api/task_stream")


def log_file(run: Run, size: int) -> None:
    def write() -> int:
        print("\n".join(f"{LINE} {i} of {size}" for i in range(size)), flush=True)
        return os.getpid()

    name = f"worker-{ftray.get(ftray.remote(write).remote())}.out"
    node = ftray.nodes()[0]["NodeID"]

    def call() -> str:
        return "".join(state.get_log(filename=name, node_id=node, tail=size))

    route = f"/api/logs/read?file={name}&node_id={node}&lines={size}"
    ask(run, f" of {size}", size, call, f"logs {name} -n {size}", route)


def job_output(run: Run, size: int) -> None:
    client = JobSubmissionClient(run.cluster.dashboard_urls[0], headers=_headers(run))
    job = client.submit_job(entrypoint=f"seq -f 'line %g' {size}")
    while not (status := client.get_job_status(job)).is_terminal():
        time.sleep(POLL_S)
    check("status", status, "SUCCEEDED")
    ask(run, "line ", size, lambda: client.get_job_logs(job), f"job logs {job}", f"/api/jobs/{job}/logs")


def list_jobs(run: Run, size: int) -> None:
    client = JobSubmissionClient(run.cluster.dashboard_urls[0], headers=_headers(run))
    for i in range(size):
        client.submit_job(entrypoint="true", submission_id=f"job{size}x{i}", entrypoint_resources={"absent": 1})
    ask(run, f"job{size}x", size, client.list_jobs, "job list --json", "/api/jobs/")


def user_metrics(run: Run, size: int) -> None:
    for i in range(size):
        if i % SERIES_PER_METRIC == 0:
            counter = metrics.Counter(f"rows{size}x{i}", tag_keys=("shard",))
        counter.inc(tags={"shard": str(i)})
    ask(run, f"rows{size}x", size, None, "", "/metrics")
