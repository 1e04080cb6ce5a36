"""Which directory and token a head of `ftray start` gets. No node is started."""

from __future__ import annotations

import contextlib
import json
import socket
import stat
from pathlib import Path

import pytest
from click.testing import CliRunner

from ftray.base.wire.handshake import cluster_id_of, is_salted_cluster_id
from ftray.cli import launch, start, start_directory
from ftray.cli.output import Failure
from ftray.gcs.replica import SingleReplica

TOKEN = "ab" * 32
THREE = ("--heads", "a:1,b:1,c:1")


@pytest.fixture
def run(monkeypatch, tmp_path):
    """Runs `ftray start --head` up to the node's journal. Returns the node's spec, or the command's failure."""
    specs = []

    def spawn(spec):
        specs.append(spec)
        if "gcs_dir" in spec and "head_endpoint" not in spec and not start_directory.has_journal(spec["gcs_dir"]):
            write_journal(spec["gcs_dir"], bytes.fromhex(spec.get("cluster_id", "")), spec["token"])
        raise Failure("spawned")

    def run(*words, **environ):
        environ = {"XDG_STATE_HOME": str(tmp_path / "state"), "FTRAY_TOKEN": None, **environ}
        environ.setdefault("FTRAY_SESSION_ROOT", str(tmp_path / "root"))
        answer = json.loads(CliRunner().invoke(start.command, ["--head", "--json", *words], env=environ).stdout)
        return specs.pop() if specs else answer

    monkeypatch.setattr(launch, "spawn", spawn)
    monkeypatch.setattr(launch, "check_port_free", lambda host, port: None)
    return run


def write_journal(directory, cluster_id, token):
    cluster_id = cluster_id or cluster_id_of(bytes.fromhex(token))
    SingleReplica(str(directory), cluster_id, fsync=False, endpoint="", now_ms=lambda: 0.0).close()


def identity(spec):
    return spec["gcs_dir"], spec["token"]


@pytest.mark.parametrize("words", [(), ("--port", "0"), ("--gcs-dir", "mine")])
def test_the_same_command_gets_the_same_private_directory_and_token(run, words, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    first = run(*words)
    assert identity(run(*words)) == identity(first) == identity(run(*words, "--host", "0.0.0.0"))
    token_file = Path(first["gcs_dir"], "token")
    made = [each for each in (token_file, *token_file.parents) if tmp_path in each.parents]
    assert {stat.S_IMODE(each.stat().st_mode) for each in made} == {0o600, 0o700}


def test_other_machines_roots_and_ports_get_other_clusters(run, tmp_path, monkeypatch):
    specs = [run(FTRAY_TOKEN=TOKEN), run("--port", "7", FTRAY_TOKEN=TOKEN)]
    specs.append(run(FTRAY_TOKEN=TOKEN, FTRAY_SESSION_ROOT=str(tmp_path / "other")))
    monkeypatch.setattr(socket, "gethostname", lambda: "shares-the-home")
    specs.append(run(FTRAY_TOKEN=TOKEN))
    assert len({each["gcs_dir"] for each in specs}) == len({each["cluster_id"] for each in specs}) == 4
    # Nodes take a head with a salted id for a throwaway, and would not wait for its return.
    assert not is_salted_cluster_id(bytes.fromhex(TOKEN), bytes.fromhex(specs[0]["cluster_id"]))


def test_a_machine_with_a_new_name_is_told_of_its_former_state(run, tmp_path, monkeypatch):
    former = run()["gcs_dir"]
    monkeypatch.setattr(socket, "gethostname", lambda: "renamed")
    environ = {"XDG_STATE_HOME": str(tmp_path / "state"), "FTRAY_SESSION_ROOT": str(tmp_path / "root")}
    assert f"--gcs-dir {former}" in CliRunner().invoke(start.command, ["--head"], env=environ).stderr


def test_heads_that_start_together_get_different_directories(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    with contextlib.ExitStack() as claims:
        wanted = [("a", 0), ("a", 0), ("a", 1), ("b", 1)]
        assert len({start_directory.claim_directory(str(tmp_path), *each, False, claims) for each in wanted}) == 4


def test_another_token_is_refused_and_changes_nothing(run):
    first = run()
    refused = run(FTRAY_TOKEN=TOKEN)
    assert first["gcs_dir"] in refused["error"] and "unset FTRAY_TOKEN" in refused["remedy"]
    assert identity(run()) == identity(first)


def test_a_journal_without_a_token_file_needs_its_token_once(run, tmp_path):
    write_journal(tmp_path / "old", b"", TOKEN)
    words = ("--gcs-dir", str(tmp_path / "old"))
    assert "needs the cluster's token" in run(*words)["error"]
    assert run(*words, FTRAY_TOKEN=TOKEN)["token"] == run(*words)["token"] == TOKEN


def test_a_throwaway_needs_no_state_folder_and_any_other_head_says_so(run):
    assert "gcs_dir" not in run("--throwaway", XDG_STATE_HOME="/dev/null")
    assert "--throwaway" in run(XDG_STATE_HOME="/dev/null")["remedy"]


def test_a_replicated_head_takes_its_directory_out_of_the_session_root(run, tmp_path):
    former = tmp_path / "root" / "gcs-b-1"
    assert run(*THREE, "--host", "b", "--throwaway", FTRAY_TOKEN=TOKEN)["gcs_dir"] == str(former)
    (former / "token").unlink()  # as 0.3.0 has left it
    write_journal(former, b"", TOKEN)
    journal = next(former.glob("*.journal")).rename(former / "heads.journal").read_bytes()
    (former / "actors").mkdir()
    (former / "actors" / "01.state").write_text("state")

    moved = Path(run(*THREE, "--host", "b", FTRAY_TOKEN=TOKEN)["gcs_dir"])
    assert tmp_path / "state" in moved.parents and not former.exists()
    assert (moved / "heads.journal").read_bytes() == journal and (moved / "actors/01.state").read_text() == "state"
    assert identity(run(*THREE, "--host", "b")) == (str(moved), TOKEN)
    assert run(*THREE, "--host", "c", FTRAY_TOKEN=TOKEN)["gcs_dir"] != str(moved)


def test_a_replicated_head_resumes_without_its_list(run, tmp_path):
    (tmp_path / "heads.journal").touch()
    spec = run("--gcs-dir", str(tmp_path), "--host", "127.0.0.2", "--port", "2", FTRAY_TOKEN=TOKEN)
    assert (spec["head_endpoint"], spec["heads"], spec["join"]) == ("tcp:127.0.0.2:2", [], False)
