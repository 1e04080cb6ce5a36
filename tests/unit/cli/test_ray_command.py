"""What Ray's options of `ray start` and `ray stop` become. No node starts."""

from __future__ import annotations

import os
import signal

import pytest
from click.testing import CliRunner

from ftray.cli import main, start, stop
from ftray.cli.output import Failure
from ftray.cli.ray_command import command_group


@pytest.fixture(autouse=True)
def surroundings(monkeypatch, tmp_path):
    environ = {name: value for name, value in os.environ.items() if not name.startswith(("FTRAY_", "RAY_"))}
    monkeypatch.setattr(os, "environ", {**environ, "FTRAY_SESSION_ROOT": str(tmp_path / "root")})


@pytest.fixture
def started(monkeypatch):
    """Runs `ray start`, and returns the node's spec and the output."""
    specs = []

    def refuse(spec, wait_s, throwaway):
        specs.append(spec | {"throwaway": throwaway})
        raise Failure("not started")

    def run(*words):
        done = CliRunner().invoke(command_group(), ["--logging-level=info", "start", *words])
        assert "not started" in done.output
        return specs.pop(), done.output

    monkeypatch.setattr(start, "_start", refuse)
    return run


def test_a_head_has_rays_port_and_the_given_address(started):
    spec, output = started("--head", "--node-ip-address=10.0.0.5", "--disable-usage-stats", "--log-color=false", "-v")
    assert (spec["host"], spec["port"]) == ("10.0.0.5", 6379) and "Warning" not in output
    assert started("--head", "--port=0")[0]["port"] == 0


def test_a_head_is_a_throwaway_unless_it_is_given_a_directory(started, tmp_path):
    assert started("--head")[0]["throwaway"]
    assert not started("--head", f"--gcs-dir={tmp_path}")[0]["throwaway"]


def test_options_without_effect_are_named(started):
    words = ("--address=h:6379", "--node-manager-port=7000", "--min-worker-port=0", "--dashboard-host=0.0.0.0")
    spec, output = started(*words)
    assert spec["port"] == 7000 and "include_dashboard" not in spec
    assert "--min-worker-port has no effect" in output and "--dashboard-host has no effect" in output


def test_labels_and_folders(started, tmp_path):
    (tmp_path / "labels").write_text("zone: a\nrack: 07\n")
    spec, _ = started("--head", "--labels=zone=b,disk=", f"--labels-file={tmp_path}/labels", f"--temp-dir={tmp_path}/t")
    assert spec["labels"] == {"zone": "b", "disk": "", "rack": "07"} and spec["session_root"] == f"{tmp_path}/root"
    assert os.environ["FTRAY_SPILL_DIRECTORY"] == f"{tmp_path}/t" and (tmp_path / "t").is_dir()
    assert started("--head", '--labels={"zone": "b"}')[0]["labels"] == {"zone": "b"}


@pytest.mark.parametrize(
    ("words", "error"),
    [
        (["--head", "--labels=zone"], "KEY=VALUE"),
        (["--head", '--labels={"a": 1}'], "must be a string"),
        (["--address=auto"], "no node"),
    ],
)
def test_mistakes_are_usage_errors(words, error):
    done = CliRunner().invoke(command_group(), ["start", *words])
    assert done.exit_code == 2 and error in done.output


def test_only_rays_stop_succeeds_without_a_node():
    assert CliRunner().invoke(command_group(), ["stop", "-f", "-v"]).exit_code == 0
    assert CliRunner().invoke(main, ["stop"]).exit_code == 3
    assert CliRunner().invoke(main, ["start", "--disable-usage-stats"]).exit_code == 2


def test_a_node_that_outlasts_the_grace_period_is_killed(monkeypatch, tmp_path):
    session = {"pid": 1, "head": True, "cluster_id": "c", "session_dir": str(tmp_path), "gcs_endpoints": ["tcp:h:1"]}
    sent = []
    monkeypatch.setattr(stop, "find_sessions", lambda root, state: [session])
    monkeypatch.setattr(stop, "send_signal", lambda _, signum: sent.append(signum) or (lambda: signal.SIGKILL in sent))
    assert CliRunner().invoke(command_group(), ["stop", "-g", "0"]).exit_code == 0
    assert sent == [signal.SIGINT, signal.SIGKILL]
