"""However a worker or job ends, the processes that it has started end too, and get the grace time that was set."""

from __future__ import annotations

import os
import signal
import subprocess
import time
from pathlib import Path

import psutil
import pytest
from click.testing import CliRunner
from support.processes import Driver, is_running, wait_for_none, wait_for_text, wait_until
from support.programs.servers import Host, start_servers

import ftray
from ftray.cli import main
from ftray.exceptions import TaskTimeoutError

SESSION = {"num_cpus": 2, "_system_config": {"task_timeout_grace_ms": 30_000}}


@ftray.remote(max_retries=0)
def serve(path: Path) -> None:
    path.write_text(" ".join(map(str, [os.getpid(), *start_servers()])))
    time.sleep(600)


def all_end(pids: list[int]) -> None:
    wait_for_none(lambda: list(filter(is_running, pids)), what="processes")


def test_the_servers_of_a_killed_worker_end_and_those_of_others_stay(session, tmp_path):
    bystander = Host.remote()
    spared = ftray.get(bystander.start.remote())
    for name in ("cancelled", "crashed"):
        ref = serve.remote(tmp_path / name)
        pids = list(map(int, wait_for_text(tmp_path / name).split()))
        if name == "cancelled":
            ftray.cancel(ref, force=True)
        else:
            os.kill(pids[0], signal.SIGKILL)
        all_end(pids)
    assert all(map(is_running, spared))
    ftray.kill(bystander)
    all_end(spared)


def test_a_timed_out_task_and_its_child_get_their_grace_time(session, tmp_path):
    @ftray.remote(max_retries=0, timeout_s=0.5)
    def train() -> None:
        script = f"trap 'sleep 0.2; echo saved; exit' TERM; echo > {tmp_path}/ready; sleep 600 & wait"
        with open(tmp_path / "child", "w") as out:
            subprocess.run(["sh", "-c", script], stdout=out, start_new_session=True, check=False)

    with pytest.raises(TaskTimeoutError):
        ftray.get(train.remote())
    if (tmp_path / "ready").exists():  # A slow machine may not have started it in time.
        assert wait_for_text(tmp_path / "child") == "saved\n"


def test_the_servers_of_a_worker_that_has_retired_live_until_the_job_ends(session):
    code = f"""
    import os
    from support.processes import is_running, wait_until
    from support.programs.servers import Host
    ftray.init(address={session["address"]!r})
    retired, kept = Host.remote(), Host.remote()
    (worker, *left), others = ftray.get([retired.start.remote(), kept.start.remote()])
    del retired
    wait_until(lambda: not os.path.exists(f"/proc/{{worker}}"))
    ftray.get(Host.remote().start.remote())  # The fork server has finished with the first one.
    say("running", all(map(is_running, left)), *left, *others)
    """
    with Driver(code, flags=()) as driver:
        alive, *pids = driver.wait_for("running").split()
        assert alive == "True" and driver.finish() == 0
        all_end(list(map(int, pids)))


@pytest.mark.parametrize("victim", ["node", "fork server"])
def test_the_servers_end_with_the_node_or_fork_server(victim):
    code = """
    import time
    from support.programs.servers import Host
    ftray.init(num_cpus=1)
    host = Host.remote()
    say("pids", *ftray.get(host.start.remote()))
    time.sleep(600)
    """
    with Driver(code, flags=()) as driver:
        pids = list(map(int, driver.wait_for("pids").split()))
        psutil.Process(pids[0]).parents()[victim == "node"].kill()
        all_end(pids)


STUBBORN = """
import signal, time
signal.signal(signal.SIGTERM, lambda *_: say("terminated"))
session = ftray.init({arguments})
say("job", ftray.get_runtime_context().get_job_id(), session["address"])
time.sleep(600)
"""


# The command recognises a driver's own cluster by the parent of its node.
@pytest.mark.parametrize("joins", [True, pytest.param(False, marks=pytest.mark.cold_starts)])
def test_a_driver_that_was_not_submitted_is_stopped(session, joins):
    with Driver(STUBBORN.format(arguments=repr(session["address"]) if joins else "num_cpus=0")) as driver:
        job_id, address = driver.wait_for("job").split()

        def job(*words: str) -> str:
            done = CliRunner().invoke(main, ["job", *words, "--address", address], catch_exceptions=False)
            assert done.exit_code == 0, done.output
            return done.stdout

        assert "RUNNING" in job("stop", job_id, "--grace", "600", "--no-wait")
        driver.wait_for("terminated")
        assert "was stopped" in job("stop", job_id, "--grace", "0")
        assert driver.finish() == -signal.SIGKILL and driver.out.count("terminated") == 1
        if joins:
            assert "stopped" in next(line for line in job("list").splitlines() if job_id in line)
        wait_until(lambda: not driver.left())
