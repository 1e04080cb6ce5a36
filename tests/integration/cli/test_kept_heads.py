"""A head of `ftray start --head` without options resumes its cluster."""

from __future__ import annotations

import psutil
import pytest
from support.command_line import wait_for_end
from support.processes import run_driver, wait_for_text

from ftray.cluster_utils import free_ports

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
    assert f"{first['gcs_dir']}: the command that started it resumes" in shell.run("stop", "--yes").stdout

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


@pytest.mark.slow
@pytest.mark.parametrize("is_cluster_stopped", [False, True])
def test_a_job_without_restarts_fails_with_its_node_although_no_other_node_fits(shell, tmp_path, is_cluster_stopped):
    options = ("--include-dashboard", "true", "--dashboard-port", "0")
    address = shell.start_head(*options)["address"]
    node = shell.ask("start", "--address", address, "--num-cpus", "1", "--resources", '{"w": 1}')
    started = tmp_path / "started"
    entrypoint = f"echo yes > {started}; sleep 600"
    submit = ("job", "submit", "--no-wait", "--submission-id", "j", "--entrypoint-resources", '{"w": 1}')
    shell.run(*submit, "--", entrypoint)
    wait_for_text(started)
    if is_cluster_stopped:
        shell.ask("stop", "--yes")
        shell.start_head(*options)
    else:
        process = psutil.Process(node["pid"])
        process.terminate()
        wait_for_end([process])
    status = shell.run("job", "status", "j").stdout
    assert "FAILED" in status and "Submit it with max_restarts" in status


@pytest.mark.slow
def test_a_list_of_heads_does_not_replace_the_cluster_of_an_only_head(shell):
    port, *others = free_ports(3)
    command = ("start", "--head", "--port", str(port), "--num-cpus", "1")
    directory = shell.ask(*command)["gcs_dir"]
    assert deposit(shell) == 500
    shell.ask("stop", "--yes")

    for ports in ([port], [port, *others]):
        refusal = shell.run(*command, "--heads", ",".join(f"127.0.0.1:{each}" for each in ports), code=1).stderr
        assert f"{directory} belongs to a single-head cluster" in refusal and "--head --address" in refusal

    assert shell.ask(*command)["gcs_dir"] == directory and deposit(shell) == 1000
