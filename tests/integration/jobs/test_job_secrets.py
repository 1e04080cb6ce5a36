"""What a job learns of its submitter's secrets, and what a viewer learns of the job's. All secrets here are made up."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from ftray.raylet.session import scratch

pytestmark = [pytest.mark.slow, pytest.mark.cold_starts]

TOKEN = "5e" * 32
PROGRAM = """
import os, subprocess, sys
import ftray
from ftray.job_submission import JobSubmissionClient
from ftray.util import state

def look():
    words = [sys.executable, "-m", "ftray.cli", "status", "--address", address]
    subprocess.run(words, check=True, stdout=subprocess.DEVNULL)
    assert JobSubmissionClient(url).list_jobs() and state.list_nodes()
    return str(os.environ) + "".join(open(f"/proc/self/{name}").read() for name in ("environ", "cmdline"))

address, url = sys.argv[1:]
ftray.init()
print(sorted(os.listdir()), look(), ftray.get(ftray.remote(look).remote()))
"""


@pytest.fixture
def other_root() -> Iterator[str]:
    with scratch.folder() as root:
        yield root


def test_job_gets_neither_secret_files_nor_the_token_and_still_reaches_its_cluster(
    tmp_path: Path, other_root: str
) -> None:
    project = tmp_path / "project"
    project.mkdir()
    (project / "job.py").write_text(PROGRAM)
    (project / ".env").write_text("KEY=made-up")

    def ftray(*words: str) -> subprocess.CompletedProcess[str]:
        environ = {**os.environ, "FTRAY_TOKEN": TOKEN, "HEADER": f"Bearer {TOKEN}", "XDG_STATE_HOME": str(tmp_path)}
        command = [sys.executable, "-m", "ftray.cli", *words]
        return subprocess.run(command, env=environ, cwd=project, capture_output=True, text=True)

    # The job's processes do not know this root, so only the token's file lets their commands in.
    root = f"--session-root={other_root}"
    head = json.loads(ftray("start", "--head", "--port=0", "--dashboard-port=0", "--num-cpus=1", "--json", root).stdout)
    assert head["ok"], head
    try:
        forwarded = json.dumps({"env_vars": {"FTRAY_TOKEN": TOKEN, "STAGE": "kept-variable"}})
        options = ("--address", head["dashboard_url"], "--working-dir=.", "--runtime-env-json", forwarded)
        job = ftray("job", "submit", *options, "--", "python", "job.py", head["address"], head["dashboard_url"])
    finally:
        ftray("stop", "--yes", root)
    assert job.returncode == 0, job.stdout + job.stderr
    assert "['job.py']" in job.stdout
    assert job.stderr.count(": .env (secrets)") == 1
    assert job.stdout.count("kept-variable") >= 2
    assert TOKEN not in job.stdout


ALLOCATION = """
import os, sys
from ftray.operations.slurm.agent import Plan
from ftray.operations.slurm.cluster import AllocationCluster

plan = Plan(heads=["n1"], options={"n1": ["--num-cpus=1", "--include-dashboard=False"]}, interface="lo")
srun = ["env", "SLURMD_NODENAME=n1"]
sys.exit(AllocationCluster(plan, os.environ, print).run([srun], [sys.executable, "-c", sys.argv[1]], 30, None))
"""
IN_ALLOCATION = """
import os, ftray

def look():
    return str(os.environ) + open("/proc/self/environ").read()

ftray.init()
token = open(os.environ["FTRAY_TOKEN_FILE"]).read()
assert len(token) == 64 and token not in look() + ftray.get(ftray.remote(look).remote())
"""


@pytest.mark.parametrize("machine", ["n1", "login"])
def test_program_in_a_slurm_allocation_joins_without_the_token_in_its_environment(machine: str) -> None:
    command = [sys.executable, "-c", ALLOCATION, IN_ALLOCATION]
    environ = os.environ | {"SLURMD_NODENAME": machine, "SLURM_JOB_ID": "1"}
    done = subprocess.run(command, env=environ, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
