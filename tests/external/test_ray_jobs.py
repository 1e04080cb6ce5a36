"""Ray's own job client and CLI against an ftray cluster. Ray is installed as for the benchmarks."""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from benchmarks.environment import ray_interpreter
from benchmarks.isolation import private_home
from ftray.cluster_utils import Cluster

pytestmark = pytest.mark.timeout(600)
Run = Callable[..., subprocess.CompletedProcess[str]]

PROGRAM = """
import os, sys, ftray
ftray.init()

@ftray.remote
def task():
    import package
    return open("data.txt").read(), package.VALUE, os.environ["NAME"]

print(ftray.get(task.remote()))
sys.exit(int(sys.argv[1]))
"""

CLIENT = """
import asyncio, sys
from ray.job_submission import JobStatus, JobSubmissionClient, JobType

client = JobSubmissionClient(sys.argv[1], headers={"Authorization": "Bearer " + sys.argv[2]})

async def follow(job_id):
    return "".join([text async for text in client.tail_job_logs(job_id)])

env = {
    "working_dir": "work", "py_modules": ["package"], "env_vars": {"NAME": "é"}, "excludes": ["*.log"],
    "config": {"setup_timeout_seconds": 60},
}
for _ in range(2):
    job_id = client.submit_job(
        entrypoint="python main.py 0", runtime_env=env, metadata={"a": "b"}, entrypoint_num_cpus=0.5,
        entrypoint_memory=1000,
    )
    assert asyncio.run(follow(job_id)) == client.get_job_logs(job_id) == "('data', 1, 'é')\\n"
job = client.get_job_info(job_id)
assert (job.status, job.type, job.metadata) == (JobStatus.SUCCEEDED, JobType.SUBMISSION, {"a": "b"}), job
assert job.driver_info.id == job.job_id and job.start_time <= job.end_time and job.driver_exit_code == 0
assert job in client.list_jobs() and client.get_job_info(job.job_id) == job

job_id = client.submit_job(entrypoint="sleep 600", submission_id="sleeper")
assert client.stop_job(job_id) and asyncio.run(follow(job_id)) == ""
assert client.get_job_status(job_id) == JobStatus.STOPPED and not client.stop_job(job_id)
assert client.delete_job(job_id)
for call, status in ((lambda: client.get_job_status(job_id), "404"), (lambda: asyncio.run(follow(job_id)), "404"),
                     (lambda: client.submit_job(entrypoint="true", runtime_env={"conda": "x"}), "400")):
    try:
        call()
    except Exception as error:
        assert status in str(error), error
    else:
        raise AssertionError("no error")
"""


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(heads=1, nodes=1, include_dashboard=True, fsync=False) as running:
        yield running


@pytest.fixture
def ray(tmp_path: Path) -> Run:
    """Runs a program of Ray's environment in a folder that has a project."""
    files = {"work/main.py": PROGRAM, "work/data.txt": "data", "package/__init__.py": "VALUE = 1"}
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    python = ray_interpreter(print, dashboard=True)

    def run(*words: str, **variables: str) -> subprocess.CompletedProcess[str]:
        environ = {"PATH": os.environ["PATH"], "LANG": "C.UTF-8", **private_home(str(tmp_path)), **variables}
        return subprocess.run([python, *words], cwd=tmp_path, env=environ, capture_output=True, text=True, check=False)

    return run


def test_rays_client(cluster: Cluster, ray: Run) -> None:
    done = ray("-c", CLIENT, cluster.dashboard_urls[0], cluster.token)
    assert done.returncode == 0, done.stderr


def test_rays_cli(cluster: Cluster, ray: Run) -> None:
    def job(name: str, *words: str, token: str = cluster.token) -> tuple[int, str]:
        command = ("-m", "ray.scripts.scripts", "job", name, "--address", cluster.dashboard_urls[0], *words)
        done = ray(*command, RAY_AUTH_MODE="token", RAY_AUTH_TOKEN=token)
        return done.returncode, done.stdout + done.stderr

    env = json.dumps({"py_modules": ["package"], "env_vars": {"NAME": "name"}})
    submit = ("--working-dir", "work", "--runtime-env-json", env, "--", "python", "main.py")
    for words, code, text in (
        (("submit", "--submission-id", "good", *submit, "0"), 0, "('data', 1, 'name')"),
        (("submit", *submit, "3"), 1, "exit code 3"),
        (("status", "good"), 0, "succeeded"),
        (("logs", "good"), 0, "('data', 1, 'name')"),
        (("submit", "--no-wait", "--submission-id", "long", "--", "sleep", "600"), 0, "submitted"),
        (("stop", "long"), 0, "was stopped"),
        (("list",), 0, "sleep 600"),
        (("delete", "long"), 0, "deleted"),
    ):
        found, output = job(*words)
        assert (found, text in output) == (code, True), output
    found, output = job("list", token="00" * 32)
    assert (found, "sleep 600" in output) == (1, False)
