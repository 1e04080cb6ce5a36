"""`ftray start`, `status`, `logs` and `stop` with real nodes, each test under a session root of its own."""

from __future__ import annotations

import json
import os
import signal
import subprocess
from pathlib import Path

import psutil
import pytest
from support.command_line import Shell, wait_for_end
from support.processes import freeze

import ftray
from ftray.api.entry import running_core
from ftray.raylet.session.folders import find_sessions

pytestmark = [pytest.mark.heavy, pytest.mark.python_build]


def test_start_status_logs_and_stop_for_people(shell: Shell) -> None:
    started = shell.run("start", "--head", "--port", "0", "--num-cpus", "1").stdout
    [session] = find_sessions(shell.root)
    for part in ('ftray.init(address="auto")', "ftray start --address 127.0.0.1:", "token", "ftray stop"):
        assert part in started
    shown = shell.run("status").stdout
    assert session["node_id"][:12] in shown and "CPU" in shown
    assert "raylet.log" in shell.run("logs").stdout
    shell.run("logs", "raylet.log")
    process = psutil.Process(session["pid"])
    children = process.children(recursive=True)
    stopped = shell.run("stop").stdout
    assert f"process {session['pid']}" in stopped
    wait_for_end([process, *children])
    assert not (Path(session["session_dir"]) / "token").exists()
    assert "SIGINT" in shell.run("logs", "raylet.log").stdout  # the logs stay
    shell.run("stop", code=3)
    shell.run("status", code=3)


def test_start_status_and_stop_for_scripts(shell: Shell) -> None:
    head = shell.start_head("--resources", '{"disk": 2}', "--labels", '{"zone": "b"}', "--object-store-memory", "64MiB")
    assert head["head"] and head["address"].startswith("127.0.0.1:")
    token_file = Path(head["token_file"])
    assert token_file.stat().st_mode & 0o777 == 0o600
    status = shell.ask("status")
    assert status["node"]["node_id"] == head["node_id"]
    assert status["node"]["labels"] == {"zone": "b"}
    assert status["resources"]["total"]["CPU"] == 1 and status["resources"]["total"]["disk"] == 2
    assert status["store"]["capacity_bytes"] == 64 << 20
    by_address = shell.ask("status", "--address", head["address"])
    for each in (status, by_address, *status["nodes"], *by_address["nodes"]):
        del each["workers"]  # They may still be starting.
    assert status == by_address
    shell.ask("status", "--address", "127.0.0.1:1", code=3)
    assert f"{head['address']} leader the only head" in " ".join(shell.run("heads", "list").stdout.split())
    assert [row["pid"] for row in shell.ask("stop")["stopped"]] == [head["pid"]]


def test_a_second_node_joins_with_the_token_at_hand(shell: Shell) -> None:
    head = shell.start_head()
    node = shell.ask("start", "--address", head["address"], "--num-cpus", "1")
    assert node["cluster_id"] == head["cluster_id"] and not node["head"]
    nodes = shell.ask("status")["gcs"]["nodes"]
    assert {each["node_id"] for each in nodes} == {head["node_id"], node["node_id"]}
    assert {each["state"] for each in nodes} == {"ALIVE"}
    stopped = shell.ask("stop")["stopped"]
    assert [row["head"] for row in stopped] == [False, True]


def test_a_nodes_own_limits_replace_the_clusters(shell: Shell) -> None:
    settings = {"FTRAY_STOP_DRAIN_MS": "1000", "FTRAY_SPILL_BYTES_MAX": "5000000", "FTRAY_SPILL_FREE_PERCENT": "16"}
    head = shell.ask("start", "--head", "--port", "0", "--num-cpus", "0", **settings)
    node = shell.ask("start", "--address", head["address"], "--num-cpus", "1", FTRAY_STOP_DRAIN_MS="2000")
    with ftray.init(address=node["session_dir"]):
        config = running_core().runtime.config
    assert (config.stop_drain_ms, config.spill_bytes_max, config.spill_free_percent) == (2_000, 5_000_000, 0)


def test_a_node_that_is_killed_is_known_to_be_dead(shell: Shell) -> None:
    head = shell.start_head()
    node = shell.ask("start", "--address", head["address"], "--num-cpus", "1")
    os.kill(node["pid"], signal.SIGKILL)
    for _ in range(100):
        nodes = shell.ask("status", "--address", head["address"])["gcs"]["nodes"]
        states = {each["node_id"]: each["state"] for each in nodes}
        if states[node["node_id"]] == "DEAD":
            break
    assert states == {head["node_id"]: "ALIVE", node["node_id"]: "DEAD"}


def test_the_wrong_token_is_refused_with_a_remedy(shell: Shell) -> None:
    head = shell.start_head()
    refused = shell.ask("start", "--address", head["address"], code=1, FTRAY_TOKEN="ab" * 32)
    assert "token" in refused["error"] and "FTRAY_TOKEN" in refused["remedy"]
    assert len(find_sessions(shell.root)) == 1


def test_a_second_head_on_the_same_port_is_refused(shell: Shell) -> None:
    head = shell.start_head()
    port = head["address"].rpartition(":")[2]
    refused = shell.ask("start", "--head", "--port", port, code=1)
    assert refused["holder_pid"] == head["pid"] and "ftray stop" in refused["remedy"]


def test_a_given_token_is_used(shell: Shell) -> None:
    done = shell.ask("start", "--head", "--port", "0", "--num-cpus", "1", FTRAY_TOKEN="cd" * 32)
    assert Path(done["token_file"]).read_text() == "cd" * 32


@pytest.mark.parametrize("signum", [signal.SIGINT, signal.SIGTERM])
def test_block_stays_until_interrupted(shell: Shell, signum: signal.Signals) -> None:
    arguments = shell.command("start", "--head", "--port", "0", "--num-cpus", "1", "--block", "--json")
    blocking = subprocess.Popen(arguments, env=shell.environ, stdout=subprocess.PIPE, text=True)
    try:
        assert blocking.stdout is not None
        ready = json.loads(blocking.stdout.readline())
        assert psutil.pid_exists(ready["pid"]) and blocking.poll() is None
        blocking.send_signal(signum)
        assert blocking.wait(20) == 0
        assert not psutil.pid_exists(ready["pid"])
        assert blocking.stdout.read() == ""
    finally:
        blocking.kill()
        blocking.wait()
        blocking.stdout.close()


def test_stop_by_force(shell: Shell) -> None:
    head = shell.start_head()
    freeze(head["pid"])  # it can't even be asked
    assert [row["pid"] for row in shell.ask("stop", "--force")["stopped"]] == [head["pid"]]
    assert not Path(head["token_file"]).exists()
    shell.ask("status", code=3)


# --- names and places -------------------------------------------------------------------------------------------------


def test_a_head_keeps_its_state_in_a_folder_of_any_name(shell: Shell, tmp_path: Path) -> None:
    folder = os.path.join(tmp_path, os.fsdecode(b"caf\xe9"), "gcs")
    environ = {"FTRAY_TOKEN": "ab" * 32}
    for _ in range(2):
        shell.ask("start", "--head", "--port", "0", "--num-cpus", "1", "--gcs-dir", folder, **environ)
        assert os.listdir(folder)
        shell.ask("stop")


def test_what_is_no_text_is_named(shell: Shell) -> None:
    name = os.fsdecode(b"caf\xe9")
    for option, value in (("--labels", f'{{"{name}": "1"}}'), ("--resources", f'{{"{name}": 1}}'), ("--host", name)):
        answer = shell.ask("start", "--head", "--port", "0", option, value, code=2)
        assert option in answer["error"] and "UTF-8" in answer["error"]
    odd_root = os.path.join(shell.root, name)
    assert "not valid UTF-8" in shell.ask("start", "--head", "--port", "0", "--session-root", odd_root, code=1)["error"]


def test_commands_run_where_the_folder_is_gone(shell: Shell, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "gone").mkdir()
    monkeypatch.chdir(tmp_path / "gone")
    (tmp_path / "gone").rmdir()
    shell.start_head()
    shell.ask("status")
    answer = shell.ask("start", "--head", "--port", "0", "--gcs-dir", "mine", code=2)
    assert "'mine' is relative to the current folder, which has been removed" in answer["error"]
    shell.ask("stop")
