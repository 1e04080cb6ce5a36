"""Submitted jobs on real processes, through the client, the CLI and the REST API."""

from __future__ import annotations

import asyncio
import getpass
import io
import json
import os
import shlex
import signal
import socket
import subprocess
import sys
import zipfile
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import httpx
import psutil
import pytest
from support.package_index import build_wheel
from support.processes import freeze
from support.submitted_jobs import cli, client_of, connect, eventually, finished

from ftray.cluster_utils import Cluster
from ftray.exceptions import AuthenticationError
from ftray.gcs.state.namespaces import JOB_LOG_TAILS, JOB_SUBMISSIONS, PACKAGE_USERS, PACKAGES
from ftray.gcs.state.tables import JobState, Table
from ftray.job_submission import JobStatus, JobSubmissionClient, JobType
from ftray.operations.admin.connection import ClusterConnection
from ftray.operations.admin.job_records import JobRequest
from ftray.operations.admin.jobs import JobTable
from ftray.operations.jobs import submitter, uploads
from ftray.operations.jobs.submitter import JobSubmitter

pytestmark = [pytest.mark.heavy, pytest.mark.python_build]

slow = pytest.mark.slow


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(heads=1, nodes=1, num_cpus=2, head_num_cpus=1, include_dashboard=True, fsync=False) as running:
        yield running


@pytest.fixture(scope="module")
def client(cluster: Cluster) -> JobSubmissionClient:
    return client_of(cluster)


@pytest.fixture(scope="module")
def http(cluster: Cluster) -> Iterator[httpx.Client]:
    headers = {"Authorization": f"Bearer {cluster.token}"}
    with httpx.Client(base_url=cluster.dashboard_urls[0], headers=headers, trust_env=False, timeout=30) as opened:
        yield opened


@pytest.fixture
def connection(cluster: Cluster) -> Iterator[ClusterConnection]:
    with connect(cluster) as opened:
        yield opened


def read_until(texts: Iterator[str], wanted: str) -> str:
    seen = ""
    while wanted not in seen:
        seen += next(texts)
    return seen


def is_gone(pid: int) -> bool:
    try:
        return bool(psutil.Process(pid).status() == psutil.STATUS_ZOMBIE)
    except psutil.NoSuchProcess:
        return True


def archive(members: dict[str | zipfile.ZipInfo, bytes]) -> bytes:
    sink = io.BytesIO()
    with zipfile.ZipFile(sink, "w", zipfile.ZIP_DEFLATED) as zipped:
        for name, data in members.items():
            zipped.writestr(name, data)
    return sink.getvalue()


PROGRAM = """
import os, ftray, helper
ftray.init(runtime_env={"env_vars": {"OWN": "own"}})

@ftray.remote
def task():
    import shared
    print("from a task")
    return helper.VALUE, shared.VALUE, open("data.txt").read(), os.environ["GIVEN"], os.environ["OWN"]

line = f"{ftray.get(task.remote())} {os.environ['GIVEN']} {os.environ.get('OMP_NUM_THREADS')}"
os.write(1, line.encode() + os.linesep.encode())  # In one write: the task's output may arrive at any moment.
"""


def test_a_job_runs_with_its_files_on_a_node_that_is_no_head(
    cluster: Cluster, client: JobSubmissionClient, tmp_path: Path
) -> None:
    work = tmp_path / "work"
    work.mkdir()
    for path, text in {
        work / "main.py": PROGRAM, work / "helper.py": "VALUE = 1", work / "data.txt": "data",
        tmp_path / "shared.py": "VALUE = 2",
    }.items():  # fmt: skip
        path.write_text(text)
    env = {"working_dir": work, "py_modules": [tmp_path / "shared.py"], "env_vars": {"GIVEN": "given"}}
    job_id = client.submit_job(entrypoint="python main.py", runtime_env=env, metadata={"team": "a"})
    job, logs = finished(client, job_id)
    assert f"(1, 2, 'data', 'given', 'own') given {os.environ.get('OMP_NUM_THREADS')}\n" in logs
    assert "from a task" in logs
    assert (job.status, job.type, job.driver_exit_code) == (JobStatus.SUCCEEDED, JobType.SUBMISSION, 0)
    assert (job.metadata, job.driver_node_id) == ({"team": "a"}, cluster.nodes[0].node_id)
    assert (job.submitter_user, job.submitter_host) == (getpass.getuser(), socket.gethostname())
    assert job.job_id is not None
    assert client.get_job_info(job.job_id) == job
    assert [each for each in client.list_jobs() if each.job_id == job.job_id] == [job]
    assert all(each.entrypoint for each in client.list_jobs()), "a placeholder is listed"
    assert client.get_job_logs(job_id) == logs


@slow
def test_the_cli_passes_on_the_exit_code_and_keeps_terminal_codes_as_text(cluster: Cluster) -> None:
    name = "<b>a/b</b>\x1b[2J"
    done = cli(cluster, "submit", "--submission-id", name, "--", r"printf 'out\033[31m\n'; echo --json >&2; exit 7")
    assert done.returncode == 7
    assert "out\\x1b[31m\n--json\n" in done.stdout
    assert "exit code 7" in done.stderr
    assert "\x1b" not in done.stdout + done.stderr


@slow
def test_a_restarted_job_that_fails_has_one_outcome_everywhere(cluster: Cluster, tmp_path: Path) -> None:
    (tmp_path / "main.py").write_text(
        f"import ftray, os, sys\nftray.init(num_cpus=2, checkpoint_dir={str(tmp_path / 'saved')!r})\n"
        f"if not os.path.exists(once := {str(tmp_path / 'once')!r}):\n    os.mkdir(once)\n    os.kill(os.getpid(), 9)\n"
        "sys.exit(-1)"
    )
    words = ("submit", "--submission-id", "twice", "--max-restarts", "-1", "--", "python", str(tmp_path / "main.py"))
    first = cli(cluster, *words)
    again = cli(cluster, *words)
    assert (first.returncode, again.returncode) == (255, 255)
    assert "ftray.init() ignores num_cpus" in first.stdout
    assert ("submitted successfully" in again.stdout, "nothing was started" in again.stderr) == (False, True)
    row = json.loads(cli(cluster, "job", "twice", "--json", group="get").stdout)["row"]
    assert (row["status"], row["restarts"]) == ("FAILED", 1)
    jobs = json.loads(cli(cluster, "--json", group="history").stdout)["jobs"]
    (job,) = (each for each in jobs if each["job_id"] == row["job_id"])
    assert (job["status"], job["failed"], job["reason"]) == (
        "FAILED",
        True,
        "The entrypoint failed with exit code 255.",
    )
    assert [each["restarted"] for each in jobs if each["submission_id"] == "twice"] == [False, True]
    submitter = f"{getpass.getuser()}@{socket.gethostname()}"
    assert f"Submitted by {submitter}" in cli(cluster, "status", "twice").stdout
    (line,) = (each for each in cli(cluster, "list").stdout.splitlines() if " twice " in each)
    assert submitter in line


@slow
def test_the_other_commands(cluster: Cluster, tmp_path: Path) -> None:
    (tmp_path / "env.yaml").write_bytes("env_vars:\r\n  VERSION: 1.10\r\n".encode("utf-16"))
    words = ("--runtime-env", str(tmp_path / "env.yaml"), "--submission-id", "c", "--no-wait", "--json")
    assert json.loads(cli(cluster, "submit", *words, "--", "echo $VERSION; sleep 600").stdout)["submission_id"] == "c"
    read_until(client_of(cluster).follow_job_logs("c"), "\n")
    assert "RUNNING" in cli(cluster, "status", "c").stdout
    assert "stop it first" in cli(cluster, "delete", "c").stderr
    assert "STOPPED" in cli(cluster, "stop", "c").stdout
    assert cli(cluster, "logs", "--follow", "c").stdout == cli(cluster, "logs", "c").stdout == "1.10\n"
    assert "sleep 600" in cli(cluster, "list").stdout
    assert cli(cluster, "delete", "c").returncode == 0
    missing = cli(cluster, "status", "c", "--json")
    assert (missing.returncode, json.loads(missing.stdout)["status_code"]) == (1, 404)
    assert cli(cluster, "submit", "--runtime-env-json", '{"env_var": {}}', "--", "true").returncode == 2


def test_logs_are_followed_under_asyncio_without_splitting_characters(client: JobSubmissionClient) -> None:
    job_id = client.submit_job(entrypoint="yes €€ | head -n 300000; printf '\\342\\202'")

    async def follow() -> str:
        return "".join([text async for text in client.tail_job_logs(job_id)])

    expected = "€€\n" * 300_000 + "\ufffd"
    assert len({asyncio.run(follow()), client.get_job_logs(job_id), expected}) == 1


SPAWNS = "setsid sleep 600 & a=$!; timeout 600 sleep 600 & echo $$ $a $! ready; "


@slow
def test_stop_sends_sigterm_and_then_kills_every_process(client: JobSubmissionClient) -> None:
    child = f"trap 'echo terminated' TERM; {SPAWNS} while :; do sleep 1; done"
    job_id = client.submit_job(entrypoint=f"trap : TERM; sh -c {shlex.quote(child)}; true")
    pids = read_until(client.follow_job_logs(job_id), "ready").split()[:3]
    assert client.stop_job(job_id)
    job, logs = finished(client, job_id)
    assert (job.status, job.driver_exit_code) == (JobStatus.STOPPED, -signal.SIGKILL)
    assert "terminated" in logs
    assert all(is_gone(int(pid)) for pid in pids)
    assert not client.stop_job(job_id)


def test_no_process_outlives_the_supervisor(client: JobSubmissionClient) -> None:
    job_id = client.submit_job(entrypoint=f"{SPAWNS} wait")
    pids = [int(pid) for pid in read_until(client.follow_job_logs(job_id), "ready").split()[:3]]
    psutil.Process(pids[0]).parents()[1].kill()
    job, logs = finished(client, job_id)
    assert (job.status, job.error_type) == (JobStatus.FAILED, "JOB_SUPERVISOR_ACTOR_DIED")
    assert "ready" in logs
    eventually(lambda: all(map(is_gone, pids)))


@slow
def test_a_job_waits_for_resources_and_can_be_stopped_meanwhile(client: JobSubmissionClient) -> None:
    first = client.submit_job(entrypoint="echo ready; sleep 600", entrypoint_num_cpus=2)
    read_until(client.follow_job_logs(first), "ready")
    second, third = (client.submit_job(entrypoint="echo ran", entrypoint_num_cpus=2) for _ in range(2))
    never = client.submit_job(entrypoint="true", entrypoint_resources={"absent": 1})
    assert "absent" in str(finished(client, never)[0].message)
    assert finished(client, client.submit_job(entrypoint="echo ran", entrypoint_num_cpus=1))[1] == "ran\n", (
        "on the head"
    )
    assert client.get_job_status(second) is JobStatus.PENDING
    client.stop_job(second)
    client.stop_job(first)
    assert [(job.status, logs) for job, logs in (finished(client, second), finished(client, third))] == [
        (JobStatus.STOPPED, ""), (JobStatus.SUCCEEDED, "ran\n"),
    ]  # fmt: skip


@slow
def test_requirements_apply_to_the_entrypoint_and_its_tasks(client: JobSubmissionClient, tmp_path: Path) -> None:
    build_wheel(tmp_path / "wheels", "only_here", "1.5")
    (tmp_path / "requirements.txt").write_text("--no-index\n--find-links wheels\nonly_here\n")
    (tmp_path / "main.py").write_text(
        "import ftray, only_here\n"
        "print(only_here.VERSION, ftray.get(ftray.remote(lambda: __import__('only_here').VERSION).remote()))"
    )
    env = {"working_dir": tmp_path, "pip": str(tmp_path / "requirements.txt")}
    job, logs = finished(client, client.submit_job(entrypoint="only_here; python main.py", runtime_env=env))
    assert logs == "1.5\n1.5 1.5\n", job.message
    (tmp_path / "requirements.txt").write_text("--no-index\nnowhere\n")
    job, _ = finished(client, client.submit_job(entrypoint="true", runtime_env=env))
    assert (job.error_type, "nowhere" in str(job.message)) == ("RUNTIME_ENV_SETUP_FAILURE", True)


@slow
def test_a_follower_outlasts_its_dashboard(cluster: Cluster, client: JobSubmissionClient, tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "go")
    texts = client.follow_job_logs(client.submit_job(entrypoint=f"echo one; cat {tmp_path}/go"))
    assert next(texts) == "one\n"
    (dashboard,) = (
        each for each in psutil.Process(cluster.list_all_nodes()[0].pid).children() if "dash" in each.name()
    )
    dashboard.kill()
    (tmp_path / "go").write_text("two\n")
    assert list(texts) == ["two\n"]


def test_a_failed_environment_fails_the_job(client: JobSubmissionClient) -> None:
    job_id = client.submit_job(entrypoint="true", runtime_env={"worker_process_setup_hook": "absent.hook"})
    job, _ = finished(client, job_id)
    assert job.error_type == "RUNTIME_ENV_SETUP_FAILURE"
    assert "absent" in str(job.message)


def test_a_repeated_submission_starts_one_job(client: JobSubmissionClient, tmp_path: Path) -> None:
    def submit(_: int) -> str:
        return client.submit_job(entrypoint=f"echo ran >> {tmp_path}/runs", submission_id="once")

    with ThreadPoolExecutor(4) as pool:
        assert set(pool.map(submit, range(4))) == {"once"}
    finished(client, "once")
    submit(0)
    with pytest.raises(RuntimeError, match="already exists"):
        client.submit_job(entrypoint="true", submission_id="once")
    assert (tmp_path / "runs").read_text() == "ran\n"
    assert client.delete_job("once")
    finished(client, submit(0))
    assert (tmp_path / "runs").read_text() == "ran\nran\n"


class Crash(BaseException):
    """The submitting process dies."""


@slow
@pytest.mark.parametrize("writes", range(1, 5))
def test_a_head_may_die_after_any_write(
    cluster: Cluster, client: JobSubmissionClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, writes: int
) -> None:
    request = JobRequest(entrypoint=f"echo ran >> {tmp_path}/runs", submission_id=f"crash-{writes}")
    with connect(cluster) as dying:
        command = dying.command
        left = iter(range(writes))

        def limited(each: Any) -> Any:
            if next(left, None) is None:
                raise Crash
            return command(each)

        monkeypatch.setattr(dying, "command", limited)
        with pytest.raises(Crash):
            JobSubmitter(dying).submit(request)
    with connect(cluster) as connection:
        if writes >= 3:  # The supervisor is registered.
            eventually((tmp_path / "runs").exists)
        job_id, new = JobSubmitter(connection).submit(request)
        assert new == (writes < 3)
        assert finished(client, job_id)[0].status is JobStatus.SUCCEEDED
        assert (tmp_path / "runs").read_text() == "ran\n"
        monkeypatch.setattr(submitter, "ABANDONED_MS", -1)
        JobSubmitter(connection).tidy()
        assert all(job.state is JobState.FINISHED for job in connection.read_all(Table.JOBS).values())


def test_packages_stay_while_a_job_runs_and_nothing_stays_after_it(
    cluster: Cluster, client: JobSubmissionClient, http: httpx.Client, connection: ClusterConnection,
    monkeypatch: pytest.MonkeyPatch,
) -> None:  # fmt: skip
    path = "/api/packages/gcs/_ray_pkg_0123.zip"
    assert http.get(path).status_code == 404
    assert http.put(path, content=archive({"a.txt": b"content\n"})).status_code == 200
    assert http.get(path).status_code == 200
    body = {"entrypoint": "cat a.txt; sleep 600", "runtime_env": {"working_dir": "gcs://_ray_pkg_0123.zip"}}
    job_id = http.post("/api/jobs/", json=body).json()["submission_id"]
    read_until(client.follow_job_logs(job_id), "content")
    monkeypatch.setattr(uploads, "PIN_MS", -1)
    JobSubmitter(connection).tidy()
    assert len(connection.kv_scan(PACKAGES)) == 2
    client.stop_job(job_id)
    finished(client, job_id)
    eventually(lambda: not connection.kv_scan(PACKAGES) and not connection.kv_scan(PACKAGE_USERS))
    JobTable(connection).prune(count_max=0)
    assert connection.kv_scan(JOB_SUBMISSIONS) == connection.kv_scan(JOB_LOG_TAILS) == {}
    folders = [Path(node.session_dir, "logs") for node in cluster.nodes]
    folders += [Path(cluster.gcs_dir(index)) for index in range(len(cluster.heads))]
    eventually(lambda: not [path for folder in folders for path in folder.glob("jobs/*")])


def link() -> zipfile.ZipInfo:
    info = zipfile.ZipInfo("link")
    info.external_attr = 0o120777 << 16
    return info


@pytest.mark.parametrize(
    ("make", "reason"),
    [
        (lambda: archive({"../x": b""}), "outside its folder"),
        (lambda: archive({"/x": b""}), "outside its folder"),
        (lambda: archive({link(): b".."}), "symbolic link"),
        (lambda: archive({"zeros": bytes(101 << 20)}), "when unpacked"),
        (lambda: b"PK\x01\x02" * 300_000, "more than 200,000 files"),
        (lambda: b"", "cannot be used"),
    ],
)
def test_bad_archives_are_refused(http: httpx.Client, make: Callable[[], bytes], reason: str) -> None:
    reply = http.put("/api/packages/gcs/bad.zip", content=make())
    assert (reply.status_code, reason in reply.text) == (400, True)
    assert http.get("/api/packages/gcs/bad.zip").status_code == 404


def test_bad_requests_get_their_status(http: httpx.Client) -> None:
    assert http.post("/api/jobs/", content=b"{").status_code == 400
    for folder in ("/etc", "s3://bucket/x.zip", "gcs://absent.zip", f"gcs://ftray_pkg_{'0' * 32}.zip"):
        reply = http.post("/api/jobs/", json={"entrypoint": "true", "runtime_env": {"working_dir": folder}})
        assert (reply.status_code, folder in reply.text) == (400, True)
    assert http.put(f"/api/packages/gcs/ftray_pkg_{'0' * 32}.zip", content=archive({})).status_code == 400
    assert http.put("/api/packages/gcs/large.zip", content=bytes(101 << 20)).status_code == 413
    for path in ("absent", "absent/logs", "a%00s", "deadbeef", "..%2F..%2Fetc/logs"):
        assert http.get(f"/api/jobs/{path}").status_code == 404
    assert http.get("/api/jobs/absent/logs/read?cursor=x").status_code == 400


def test_the_local_token_goes_only_to_the_sessions_own_dashboard(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("FTRAY_SESSION_ROOT", cluster.session_root)
    url = cluster.dashboard_urls[0]
    for address in (None, "auto", cluster.address, url, url.replace("127.0.0.1", "localhost") + "/"):
        assert JobSubmissionClient(address).get_version() == "4"
    with pytest.raises(AuthenticationError, match="needs the cluster's token"):
        JobSubmissionClient(f"{url}/elsewhere")


@slow
def test_jobs_whose_node_dies_restart_or_fail_and_keep_their_logs() -> None:
    with Cluster(heads=3, nodes=1, include_dashboard=True, fsync=False) as cluster:
        client = client_of(cluster)
        command = "echo ready $$; sleep 600"
        done = client.submit_job(entrypoint="seq 20000")
        fails = client.submit_job(entrypoint=command)
        restarts = client.submit_job(entrypoint=command, max_restarts=1)
        whole = finished(client, done)[1]
        followers = [client.follow_job_logs(each) for each in (fails, restarts)]
        seen = [read_until(each, "\n") for each in followers]
        cluster.remove_node(cluster.heads[0], allow_graceful=False)  # type: ignore[arg-type]
        cluster.remove_node(cluster.nodes[0], allow_graceful=False)
        assert list(followers[0]) == []
        job = client.get_job_info(fails)
        assert (job.status, job.restarts, "max_restarts" in str(job.message)) == (JobStatus.FAILED, 0, True)
        again = read_until(followers[1], "ready")
        assert "restart 1 of the job" in again
        assert client.get_job_info(restarts).restarts == 1
        eventually(lambda: all(is_gone(int(text.split()[1])) for text in seen))
        assert [client.get_job_logs(each) for each in (fails, restarts)] == [seen[0], seen[1] + again]
        assert client.get_job_logs(done) == whole


@slow
def test_a_job_on_a_fenced_node_is_killed_when_it_restarts_elsewhere() -> None:
    config = {"heartbeat_timeout_ms": 3_000}
    with Cluster(heads=1, nodes=1, include_dashboard=True, fsync=False, config=config) as cluster:
        client = client_of(cluster)
        job_id = client.submit_job(entrypoint="echo $$ ready; sleep 600", max_restarts=-1)
        texts = client.follow_job_logs(job_id)
        first = int(read_until(texts, "ready").split()[0])
        frozen = psutil.Process(first).parents()[1:4]  # Supervisor to raylet.
        assert frozen[-1].pid == cluster.nodes[0].pid
        try:
            for process in frozen:
                freeze(process.pid)
            read_until(texts, "ready")
        finally:
            for process in frozen:
                process.resume()
        eventually(lambda: is_gone(first))
        job = client.get_job_info(job_id)
        assert (job.status, job.restarts) == (JobStatus.RUNNING, 1)


@slow
def test_a_stop_request_ends_a_job_that_cannot_be_placed_again() -> None:
    with Cluster(heads=1, nodes=0, include_dashboard=True, fsync=False) as cluster:
        client = client_of(cluster)
        node = cluster.add_node(resources={"only": 1})
        job_id = client.submit_job(entrypoint="echo $$; sleep 600", entrypoint_resources={"only": 1}, max_restarts=1)
        supervisor = psutil.Process(int(read_until(client.follow_job_logs(job_id), "\n"))).parents()[1]
        freeze(supervisor.pid)
        assert client.stop_job(job_id)
        cluster.remove_node(node, allow_graceful=False)
        assert finished(client, job_id)[0].status is JobStatus.STOPPED


@slow
def test_a_drain_lets_a_job_finish(tmp_path: Path) -> None:
    with Cluster(heads=1, nodes=1, include_dashboard=True, fsync=False) as cluster, connect(cluster) as connection:
        client = client_of(cluster)
        node_id = cluster.nodes[0].node_id
        os.mkfifo(tmp_path / "go")
        job_id = client.submit_job(entrypoint=f"echo ready; cat {tmp_path}/go")
        read_until(client.follow_job_logs(job_id), "ready")
        command = [sys.executable, "-m", "ftray.cli", "drain", node_id]
        with subprocess.Popen(command, env=os.environ | cluster.environ, stdout=subprocess.DEVNULL) as drain:
            eventually(lambda: connection.read(Table.NODES, bytes.fromhex(node_id)).draining)
            assert finished(client, client.submit_job(entrypoint="true"))[0].driver_node_id != node_id
            assert client.get_job_status(job_id) is JobStatus.RUNNING
            (tmp_path / "go").write_text("went\n")
        assert drain.returncode == 0
        job, logs = finished(client, job_id)
        assert (job.status, logs) == (JobStatus.SUCCEEDED, "ready\nwent\n")
