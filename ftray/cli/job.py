"""`ftray job`: submit programs to a cluster, and follow, stop and delete them.

Role: shell, on `JobSubmissionClient` and `job_access.py`. A job's output goes to stdout; with `--json` it is a field of
the one object.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import os
import re
import shlex
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING, Any

import click

from ftray.base.wire.text import last_drawn, plain, visible
from ftray.cli import EXIT_CODES
from ftray.cli.confirmation import INTERRUPTED, yes_option
from ftray.cli.job_access import confirmed, details_of, last_known, open_jobs, without_leader_wait
from ftray.cli.listing import show_rows, submitter_of
from ftray.cli.options import (
    Amount,
    ByteSize,
    Finite,
    JsonObject,
    address_option_with,
    prints_answer,
    session_root_option,
)
from ftray.cli.output import FAILED, NOT_FOUND, USAGE, Failure, tell, warn
from ftray.cli.tables import date_time, show_caveats
from ftray.exceptions import AuthenticationError, ClusterNotFoundError
from ftray.gcs.state.submissions import GRACE_S_MAX

if TYPE_CHECKING:
    from ftray.job_submission import JobDetails, JobSubmissionClient

POLL_S = 0.1
STAGES_SHOWN = 20
STOP_WAIT_S = 120.0
BAR_CHARS_MAX = 10_000
ENV_FILE_BYTES_MAX = 1 << 20
Answer = dict[str, Any]


@click.group("job", epilog=EXIT_CODES)
def command() -> None:
    """Submit a program to a cluster, and follow, stop or delete it.

    Each command takes --address and --json. `submit` exits with the exit code of the job.

    \b
    Examples:
      ftray job submit --working-dir . -- python train.py
      ftray job submit --address http://head:8265 --no-wait -- python train.py    # with FTRAY_TOKEN set
      ftray job logs --follow ID
      ftray job fetch --output results ID
    """


def _job_command(name: str, show: Callable[[Answer], None]) -> Callable[[Any], click.Command]:
    """Makes a subcommand of `body(connect, **options)`, with the options that all of them have."""

    def make(body: Callable[..., Answer]) -> click.Command:
        @command.command(name)
        @address_option_with(
            "http://HOST:8265 (several with commas), or a head's HOST:PORT.  [default: FTRAY_ADDRESS, or the newest "
            "session]",
            "FTRAY_API_SERVER_ADDRESS",
        )
        @click.option("--headers", type=JsonObject(numbers=False), help="Further HTTP headers, as a JSON object.")
        @click.option("--verify", default="true", help="For https: false, or the path of certificates.")
        @session_root_option
        @prints_answer(show)
        @functools.wraps(body)
        def run(address: str | None, headers: Any, verify: str, session_root: str | None, **options: Any) -> Answer:
            from ftray.job_submission import JobRequestError, JobSubmissionClient

            checked = {"true": True, "false": False}.get(verify.lower())
            connect = functools.partial(
                JobSubmissionClient,
                address,
                headers=headers,
                verify=verify if checked is None else checked,
                session_root=session_root,
            )
            try:
                return body(connect, **options)
            except JobRequestError as error:
                raise Failure(plain(error.reason), status_code=error.status_code) from None
            except ClusterNotFoundError as error:
                raise Failure(str(error), exit_code=NOT_FOUND) from None
            except (ValueError, TypeError, FileNotFoundError) as error:
                raise Failure(plain(str(error)), exit_code=USAGE) from None

        return run

    return make


# --- output -----------------------------------------------------------------------------------------------------------


def _name(job: Answer) -> str:
    return visible(job["submission_id"] or job["job_id"])


def _show_status(job: Answer) -> None:
    restarts = f" after {job['restarts']} restart{'s' if job['restarts'] > 1 else ''}" if job["restarts"] else ""
    verb = {"SUCCEEDED": "succeeded", "FAILED": "failed", "STOPPED": "was stopped"}.get(job["status"])
    click.echo(
        f"Job '{_name(job)}' {f'{verb}{restarts}. Status:' if verb else f'has{restarts} the status'} {job['status']}"
    )
    if job["message"] and job["status"] in ("PENDING", "RUNNING", "FAILED"):
        click.echo(plain(job["message"]))
    if submitter := submitter_of(job):
        click.echo(f"Submitted by {submitter}")
    if job["cost"]:
        from ftray.gcs.history.costs import describe_cost

        click.echo(f"Cost: {describe_cost(job['cost'])}")


def _show_story(job: Answer) -> None:
    from ftray.base.wire.stages import describe_stage

    _show_status(job)
    tasks = job["tasks"]
    stages = sorted(tasks["summary"].values(), key=lambda each: (not each["unfinished"], -(each["wall_time_s"] or 0)))
    if stages:
        click.echo("Progress:")
    for stage in stages[:STAGES_SHOWN]:
        click.echo(f"  {visible(describe_stage(stage))}")
    if len(stages) > STAGES_SHOWN:
        click.echo(f"  and {len(stages) - STAGES_SHOWN:,} more functions: see `ftray summary tasks --job ID`")
    if task := tasks["cause"] or tasks["first_failure"]:
        label = "The error came from" if tasks["cause"] else "The first task to fail was"
        click.echo(f"{label} {visible(task['name'])}: see `ftray get task {task['task_id']}`")
    for gap in tasks["gaps"]:
        click.echo(gap)
    show_caveats(tasks | {"note": ""})


def _show_submitted(job: Answer) -> None:
    if "logs" in job:
        _show_status(job)


def _show_list(answer: Answer) -> None:
    show_rows("jobs", answer)


def _show_fetched(answer: Answer) -> None:
    for file in answer["files"]:
        click.echo(f"{visible(os.path.join(answer['destination'], file['path']))} ({file['size_bytes']:,} bytes)")
    if not answer["files"]:
        click.echo("No node has a file that the job has written into its working directory.")


def whole_lines(texts: Iterable[str]) -> Iterator[str]:
    """For a pipe or a file, in which a line cannot be redrawn: a progress bar is held back until its line has ended."""
    rest = ""
    for text in texts:
        ended, newline, rest = (rest + text).rpartition("\n")
        yield last_drawn(ended + newline)
        rest = last_drawn(rest) + "\r" * rest.endswith("\r")
        if len(rest) > BAR_CHARS_MAX:
            yield last_drawn(rest)
            rest = ""
    yield last_drawn(rest)


def _output(texts: Iterable[str]) -> str:
    """Prints the output as it arrives; with `--json`, returns it instead."""
    if click.get_current_context().params["as_json"]:
        return "".join(texts)
    last = "\n"
    for last in filter(None, texts if sys.stdout.isatty() else whole_lines(texts)):
        text = "\r".join(map(plain, last.split("\r")))  # Progress bars redraw their line with a carriage return.
        sys.stdout.write(text.encode(sys.stdout.encoding, "backslashreplace").decode(sys.stdout.encoding))
        sys.stdout.flush()
    if not last.endswith("\n"):
        click.echo()
    return ""


def _follow(client: JobSubmissionClient, job_id: str) -> str:
    try:
        return _output(client.follow_job_logs(job_id))
    except KeyboardInterrupt:
        remedy = f"it keeps running; to stop it: ftray job stop {visible(shlex.quote(job_id))}"
        raise Failure("no longer following the job", remedy, INTERRUPTED, submission_id=job_id) from None
    except AuthenticationError as error:  # The token was rotated.
        remedy = f"the job keeps running; with the new token: ftray job logs --follow {visible(shlex.quote(job_id))}"
        raise Failure(str(error), remedy, submission_id=job_id) from None


def exit_code_of(job: JobDetails) -> int:
    """The job's exit code, as a shell would report it. A job that did not succeed never gives 0."""
    code = job.driver_exit_code or FAILED
    return 0 if job.status == "SUCCEEDED" else code if code > 0 else 128 - code


# --- submit -----------------------------------------------------------------------------------------------------------


def shell_command(words: tuple[str, ...]) -> str:
    """One word is a whole command line, such as `a && b`; several words are quoted as they were given."""
    return words[0] if len(words) == 1 and not os.path.isfile(words[0]) else shlex.join(words)


def read_environment(path: str | None, text: str | None) -> dict[str, Any]:
    """The runtime environment in a YAML or JSON file, or in JSON text. Raises ValueError."""
    from ftray.base.user_input.files import Document, text_of

    if path is not None and text is not None:
        raise ValueError("give either --runtime-env or --runtime-env-json, not both")
    value: Any = None
    try:
        if text is not None:
            value = Document(os.fsencode(text)).value
        elif path is not None:
            with open(path, "rb") as file:
                data = file.read(ENV_FILE_BYTES_MAX + 1)
            if len(data) > ENV_FILE_BYTES_MAX:
                raise ValueError(f"it has more than {ENV_FILE_BYTES_MAX:,} bytes")
            value = Document(data).value if path.lower().endswith(".json") else _yaml(text_of(data))
        if value is not None and not isinstance(value, dict):
            raise ValueError("it must be a mapping of fields such as env_vars and pip")
    except OSError as error:
        raise ValueError(f"{path} cannot be read: {error.strerror}") from None
    except ValueError as error:
        raise ValueError(f"{path or '--runtime-env-json'}: {error}") from None
    return value or {}


def _yaml(text: str) -> Any:
    from ftray.base.user_input.yaml_files import load_yaml

    value = load_yaml(text)
    if isinstance(value, dict) and isinstance(value.get("env_vars"), dict):
        # Variables are text as written: `DEBUG: true` and `VERSION: 1.10` must not change.
        written = load_yaml(text, as_written=True).get("env_vars", {})
        value["env_vars"] = value["env_vars"] if "<<" in written or not written else written
    return value


def _existing(client: JobSubmissionClient, submission_id: str | None) -> JobDetails | None:
    """Asked beforehand, since the submission itself may reach the heads twice."""
    from ftray.job_submission import JobRequestError

    try:
        job = client.get_job_info(submission_id) if submission_id else None
    except JobRequestError:
        return None
    return job if job is not None and job.submission_id == submission_id else None


@_job_command("submit", _show_submitted)
@click.option(
    "--submission-id",
    "--job-id",
    "submission_id",
    help="The job's id. Submitting the same id again does not start a second job.",
)
@click.option("--working-dir", metavar="PATH", help="A folder or .zip file to upload; the job runs in a copy.")
@click.option("--runtime-env", "env_file", metavar="FILE", help="A YAML or JSON file with the runtime environment.")
@click.option("--runtime-env-json", "env_json", metavar="JSON", help="The runtime environment as a JSON object.")
@click.option(
    "--metadata-json",
    "metadata",
    type=JsonObject(numbers=False),
    help="A JSON object of strings to store with the job.",
)
@click.option("--entrypoint-num-cpus", type=Amount(), help="CPUs to reserve for the command itself.")
@click.option("--entrypoint-num-gpus", type=Amount(), help="GPUs to reserve for the command itself.")
@click.option("--entrypoint-memory", type=ByteSize(), help="Memory to reserve for the command itself.")
@click.option(
    "--entrypoint-resources", type=JsonObject(numbers=True), help="Custom resources to reserve for the command itself."
)
@click.option(
    "--entrypoint-label-selector", type=JsonObject(numbers=False), help="Labels that the command's node must have."
)
@click.option(
    "--max-restarts",
    type=click.IntRange(min=-1),
    default=0,
    metavar="N",
    help="How often to start the command again if its machine dies, or if it has a checkpoint directory and is "
    "killed; -1 means unlimited.  [default: 0]",
)
@click.option("--as-ray", is_flag=True, help="Make `import ray` give ftray in the job, as `ftray run` does.")
@click.option("--no-wait", is_flag=True, help="Return once the job is submitted.")
@click.argument("entrypoint", nargs=-1, required=True, type=click.UNPROCESSED)
def submit(
    connect: Callable[[], JobSubmissionClient],
    entrypoint: tuple[str, ...],
    working_dir: str | None,
    env_file: str | None,
    env_json: str | None,
    no_wait: bool,
    **arguments: Any,
) -> Answer:
    """Run ENTRYPOINT on the cluster, show its output, and exit with its exit code.

    Put `--` before ENTRYPOINT. The job keeps running if this command is interrupted.
    """
    env = read_environment(env_file, env_json)
    if working_dir is not None:
        env["working_dir"] = working_dir
    client = connect()
    earlier = _existing(client, arguments["submission_id"])
    job_id = client.submit_job(entrypoint=shell_command(entrypoint), runtime_env=env, **arguments)
    if earlier is None:
        tell(f"Job '{visible(job_id)}' submitted successfully")
    else:
        warn(
            f"nothing was started: the job '{visible(job_id)}' was already submitted at "
            f"{date_time((earlier.start_time or 0) / 1000)}, and this is its output. To run it again, use another id, "
            "or `ftray job delete` first"
        )
    if no_wait:
        return client.get_job_info(job_id).model_dump()
    logs = _follow(client, job_id)
    job = client.get_job_info(job_id)
    answer = {**job.model_dump(), "logs": logs}
    if code := exit_code_of(job):
        what = "was stopped" if job.status == "STOPPED" else f"failed: {plain(job.message or '')}"
        failure = Failure(f"Job '{visible(job_id)}' {what.partition(' Its last output:')[0]}", exit_code=code)
        failure.details = answer
        raise failure
    return answer


# --- the other commands -----------------------------------------------------------------------------------------------


@_job_command("status", _show_story)
@click.argument("job_id")
def status(connect: Callable[[], JobSubmissionClient], job_id: str) -> Answer:
    """Show a job's status, the progress of each of its functions, and the task that has made it fail."""
    with open_jobs(connect) as jobs:
        job = last_known(jobs, job_id)
        return job.model_dump() | {"tasks": jobs.story(job.submission_id or job_id)}


@_job_command("logs", lambda answer: None)
@click.option("-f", "--follow", is_flag=True, help="Keep showing the output until the job has finished.")
@click.argument("job_id")
def logs(connect: Callable[[], JobSubmissionClient], job_id: str, follow: bool) -> Answer:
    """Show a job's output."""
    client = connect() if follow else without_leader_wait(connect())
    return {"logs": _follow(client, job_id) if follow else _output([client.get_job_logs(job_id)])}


@_job_command("fetch", _show_fetched)
@click.option(
    "-o",
    "--output",
    type=click.Path(file_okay=False),
    metavar="FOLDER",
    help="Where to save the files; it replaces those of the same names.  [default: a folder named JOB_ID-files]",
)
@click.argument("job_id")
@click.argument("paths", nargs=-1)
def fetch(
    connect: Callable[[], JobSubmissionClient], job_id: str, paths: tuple[str, ...], output: str | None
) -> Answer:
    """Download the files that a job has written into its working directory, from all nodes.

    PATHS select files and folders in that directory. By default, the files are kept for a day after the job's end.
    Without PATHS, the command refuses more than 10 GiB. If any file is missing, it gets the others and fails.
    """
    from ftray.operations.jobs.fetching import IncompleteFetchError

    try:
        return connect().fetch_job_files(job_id, output or re.sub(r"[^\w-]", "_", job_id)[:60] + "-files", paths)
    except IncompleteFetchError as error:
        failure = Failure(plain(error.reason))
        failure.details = error.fetched
        raise failure from None


@_job_command("stop", _show_status)
@click.option(
    "--grace",
    "grace_s",
    type=Finite(0, GRACE_S_MAX),
    metavar="SECONDS",
    help="The time between SIGTERM and SIGKILL.  [default: the setting job_stop_grace_ms, 3 s]",
)
@click.option("--no-wait", is_flag=True, help="Return without waiting for the job's processes to exit.")
@yes_option
@click.argument("job_id")
def stop(connect: Callable[[], JobSubmissionClient], job_id: str, grace_s: float | None, no_wait: bool) -> Answer:
    """Stop a job: SIGTERM to its processes, and SIGKILL after the grace time.

    JOB_ID may also be that of a driver that was not submitted. Repeat the command with a shorter --grace to send
    SIGKILL sooner.
    """
    from ftray.job_submission import JobStatus
    from ftray.raylet.session.folders import read_session

    with open_jobs(connect, f"Stop the job {job_id!r}") as jobs:
        job = jobs.get_job_info(job_id)
        session = _session_started_by(job)
        stopped = jobs.stop_job(job_id, grace_s=grace_s)

        def latest() -> JobDetails:
            if session is None or not stopped:
                return jobs.get_job_info(job_id)
            # A driver's own cluster ends with the driver, and then cannot be asked.
            return job if read_session(session["session_dir"]) else dataclasses.replace(job, status=JobStatus.STOPPED)

        wait_s = STOP_WAIT_S + (grace_s or 0)
        deadline = time.monotonic() + wait_s
        while not (job := latest()).status.is_terminal() and not no_wait:
            if time.monotonic() > deadline:
                raise Failure(
                    f"job {visible(job_id)} has not stopped within {wait_s:g} s; its node may be unreachable",
                    "the request stays in effect: check with `ftray job status` and `ftray status`",
                )
            time.sleep(POLL_S)
    return {**job.model_dump(), "stopped": stopped}


def _session_started_by(job: JobDetails) -> dict[str, Any] | None:
    """The local cluster that the job's driver has started with `ftray.init()`, if any."""
    import psutil

    from ftray.cli.find import local_sessions
    from ftray.raylet.session.addresses import started_by_cli

    options = click.get_current_context().params
    if job.type != "DRIVER" or job.driver_info is None:
        return None
    pid = job.driver_info.pid
    with contextlib.suppress(Failure, psutil.Error):
        for session in local_sessions(options["session_root"], options["address"]):
            if session["node_id"] == job.driver_node_id and session.get("head"):
                return (
                    session
                    if not started_by_cli(session) and str(psutil.Process(session["pid"]).ppid()) == pid
                    else None
                )
    return None


@_job_command("list", _show_list)
def list_jobs(connect: Callable[[], JobSubmissionClient]) -> Answer:
    """List the submitted jobs and the other drivers, as `ftray list jobs` does."""
    with open_jobs(connect) as jobs:
        answer = jobs.rows()
    return {**answer, "jobs": [details_of(row).model_dump() for row in answer["rows"]]}


@_job_command("delete", lambda answer: click.echo(f"Job '{_name(answer)}' deleted successfully"))
@yes_option
@click.argument("job_id")
def delete(connect: Callable[[], JobSubmissionClient], job_id: str) -> Answer:
    """Delete a finished job, its logs and its files."""
    client = confirmed(connect(), f"Delete the job {job_id!r}, its logs and its files")
    return {"deleted": without_leader_wait(client).delete_job(job_id), "submission_id": job_id}
