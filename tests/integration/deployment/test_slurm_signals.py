"""`ftray slurm run` with stand-ins for Slurm's commands. tests/external/providers has the tests with a real Slurm."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import tempfile

import psutil
import pytest
from support.processes import environ_without_settings

SCONTROL = "echo 'JobId=7 JobName=x\n   EndTime=4000000000\n     Nodes=n1 CPU_IDs=0 Mem=1000 GRES='"
SRUN = 'while [ "${1#--}" != "$1" ]; do shift; done; echo $$ > step; SLURMD_NODENAME=n1 exec "$@"'
PROGRAM = """
import os, signal, ftray

signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
ftray.init()

@ftray.remote
class Model:
    def save(self):
        return "saved"

model = Model.remote()
ftray.get(model.save.remote())
print(ftray.nodes()[0]["Labels"]["ftray.io/ends-at"], flush=True)
assert signal.sigtimedwait([signal.SIGTERM], 30)
print(ftray.get(model.save.remote()), ftray.get(ftray.remote(lambda: "and ran").remote()))
"""
WRITES = """
import pathlib, ftray

ftray.init(runtime_env={"working_dir": "."})
ftray.get(ftray.remote(lambda: pathlib.Path("model").write_text("trained")).remote())
"""


def start(tmp_path, program, *more_options):
    for name, script in (("scontrol", SCONTROL), ("srun", SRUN)):
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)
    environ = environ_without_settings()
    environ |= {"PATH": f"{tmp_path}:{environ['PATH']}", "SLURM_JOB_ID": "7", "SLURMD_NODENAME": "n1"}
    options = ["--interface=lo", "--num-cpus=1", *more_options]
    command = [sys.executable, "-m", "ftray.cli", "slurm", "run", *options, "--", sys.executable, "-c", program]
    return subprocess.Popen(command, env=environ, cwd=tmp_path, stdout=subprocess.PIPE, text=True)


@pytest.mark.heavy
def test_the_files_that_tasks_have_written_are_moved_off_the_machines(tmp_path):
    with tempfile.TemporaryDirectory() as local_disk:
        with start(tmp_path, WRITES, f"--temp-dir={local_disk}") as job:
            assert job.wait() == 0
        assert os.listdir(local_disk) == []
    assert [each.read_text() for each in tmp_path.glob("ftray-files-7/*/*/model")] == ["trained"]


@pytest.mark.heavy
def test_sigterm_to_the_step_tells_the_program_and_leaves_it_its_cluster(tmp_path):
    with start(tmp_path, PROGRAM) as job:
        try:
            assert job.stdout.readline() == "4000000000\n"
            step = psutil.Process(int((tmp_path / "step").read_text()))
            for process in (*step.children(recursive=True), step):
                with contextlib.suppress(psutil.NoSuchProcess):
                    process.send_signal(signal.SIGTERM)
            assert (job.stdout.read(), job.wait()) == ("saved and ran\n", 0)
        finally:
            job.kill()
