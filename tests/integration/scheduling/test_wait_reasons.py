"""With real processes: a timeout, `ftray status` and the dashboard give the same reasons."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import httpx
import pytest
from support.processes import wait_until

import ftray
from ftray.exceptions import GetTimeoutError

pytestmark = pytest.mark.heavy

SESSION = {"num_cpus": 2, "num_gpus": 1, "include_dashboard": True, "dashboard_port": 0, "log_to_driver": False}


@ftray.remote(num_gpus=1)
class Model:
    def ask(self, other):
        return ftray.get(other.answer.remote())

    def answer(self):
        return 1


def words(text):
    return " ".join(text.split())


def test_the_timeout_status_and_the_dashboard_agree(session, caplog):
    holder = Model.remote()
    ftray.get(holder.answer.remote())
    loop = Model.options(num_gpus=0).remote()
    call = loop.ask.remote(loop)
    unplaced = Model.remote()
    trained = ftray.remote(abs).options(name="train", num_gpus=1).remote(1)
    report = ftray.remote(abs).options(name="report").remote(trained)
    wait_until(lambda: "deadlock: " in caplog.text)
    with pytest.raises(GetTimeoutError) as timeout:
        ftray.get([report, call], timeout=2.5)
    command = [sys.executable, "-m", "ftray.cli", "status", "--address", session.session_dir]
    status = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    headers = {"authorization": f"Bearer {Path(session.session_dir, 'token').read_text().strip()}"}
    with httpx.Client(base_url=f"http://{session.dashboard_url}", headers=headers, trust_env=False, timeout=30) as api:
        overview = api.get("/api/cluster?brief=1").json()
        task = api.get(f"/api/v0/tasks/{report.hex()[:32]}").json()["row"]
        actors = api.get("/api/v0/actors").json()["data"]["result"]["result"]

    (deadlock,) = overview["deadlocks"]
    assert "comes from train" in task["explanation"] and "actor Model (pid" in task["explanation"]
    for reason in (task["explanation"], deadlock["reason"]):
        assert words(reason) in words(str(timeout.value))
        assert words(reason) in words(status)
    assert words(caplog.text).count(words(deadlock["reason"])) == 1
    (actor,) = (row for row in actors if "explanation" in row)
    assert {task["explanation"], actor["explanation"]} <= {each["reason"] for each in overview["waits"]}
    for each in (unplaced, loop, holder):
        ftray.kill(each)
    assert ftray.get(report) == 1
