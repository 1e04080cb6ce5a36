"""A head of `ftray start --head` without options resumes its cluster."""
from __future__ import annotations

import pytest
from support.processes import run_driver, wait_for_text

DEPOSIT = """
import ftray
ftray.init("auto", namespace="shop")
@ftray.remote(durable=True, lifetime="detached", name="ledger", get_if_exists=True)
class Ledger:
    cents = 0
    def deposit(self):
        self.cents += 500
        return self.cents
say(ftray.get(Ledger.remote().deposit.remote(), timeout=30))
"""


def deposit(shell):
    with run_driver(DEPOSIT, 45, shell.environ) as driver:
        return int(driver.out)


@pytest.mark.slow
def test_a_durable_actor_outlives_a_stop_a_rotation_and_a_kill_of_its_head(shell):
    first = shell.start_head()
    assert first["new_cluster"] and deposit(shell) == 500
    assert first["gcs_dir"] in shell.run("stop", "--yes").stdout

    assert shell.start_head()["cluster_id"] == first["cluster_id"]
    assert deposit(shell) == 1000
    shell.ask("token", "rotate", "--yes")
    shell.ask("stop", "--force", "--yes")

    last = shell.start_head()
    assert last["resumed"] and "warning" not in last and deposit(shell) == 1500


def test_two_heads_with_any_port_are_two_clusters(shell):
    assert shell.start_head()["cluster_id"] != shell.start_head()["cluster_id"]


@pytest.mark.slow
def test_a_job_with_restarts_left_starts_again_after_a_stop(shell, tmp_path):
    options = ("--include-dashboard", "true", "--dashboard-port", "0")
    shell.start_head(*options)
    started = tmp_path / "started"
    entrypoint = f"test -e {started} || {{ echo yes > {started}; sleep 600; }}"
    shell.run("job", "submit", "--no-wait", "--submission-id", "j", "--max-restarts", "1", "--", entrypoint)
    wait_for_text(started)
    shell.ask("stop", "--yes")
    shell.start_head(*options)
    shell.run("job", "logs", "--follow", "j")
    assert "SUCCEEDED" in shell.run("job", "status", "j").stdout
