"""The unit in deploy/systemd: systemd's own check, and its command run with its environment."""

from __future__ import annotations

import contextlib
import os
import re
import secrets
import shlex
import shutil
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.processes import ROOT, wait_for_file

import ftray
from ftray.cluster_utils import free_ports
from ftray.raylet.session import scratch

UNIT = (ROOT / "deploy/systemd/ftray.service").read_text()
ENVIRONMENT_FILE = (ROOT / "deploy/systemd/ftray.env").read_text()
BIN = os.path.dirname(sys.executable)


def values(key: str, text: str = UNIT) -> list[str]:
    return re.findall(rf"^{key}=(.*)$", text, re.MULTILINE)


def test_systemd_finds_no_fault_in_the_unit(tmp_path: Path) -> None:
    if shutil.which("systemd-analyze") is None:
        pytest.skip("this machine has no systemd-analyze")
    unit = tmp_path / "ftray.service"
    unit.write_text(UNIT.replace("/opt/ftray/bin/ftray", sys.executable))
    done = subprocess.run(["systemd-analyze", "verify", unit], capture_output=True, text=True, check=False)
    assert done.returncode == 0 and "ftray.service" not in done.stdout + done.stderr, done.stderr


def test_systemd_waits_longer_than_the_drain() -> None:
    drain_ms = dict(each.split("=") for each in values("Environment"))["FTRAY_STOP_DRAIN_MS"]
    assert int(values("TimeoutStopSec")[0]) > int(drain_ms) / 1000 + 10


@contextlib.contextmanager
def service(state: Path, options: str, token: str) -> Iterator[subprocess.Popen[bytes]]:
    """Starts the unit's command as systemd would, and waits for its notification."""

    def here(text: str) -> str:
        return text.replace("/var/lib/ftray", str(state)).replace("/opt/ftray/bin", BIN)

    state.mkdir(mode=0o700, exist_ok=True)
    name = f"ftray-test-{secrets.token_hex(8)}"
    environ = dict(here(each).split("=") for each in values("Environment"))
    environ |= {"FTRAY_TOKEN": token, "NOTIFY_SOCKET": f"@{name}", "PYTHONPATH": str(ROOT)}
    command = shlex.split(here(values("ExecStart")[0].replace("$START_OPTIONS", options)))
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(f"\0{name}")
        manager.settimeout(50)
        with subprocess.Popen(command, env=environ, cwd=state, stdout=subprocess.DEVNULL) as process:
            try:
                assert manager.recv(100) == b"READY=1"
                yield process
            finally:
                process.terminate()


@pytest.mark.heavy
def test_a_head_and_a_node_report_readiness_and_a_stop_drains(tmp_path: Path) -> None:
    port = free_ports(1)[0]
    token = secrets.token_hex(32)
    head, node = (
        each.replace("a:6380,b:6380,c:6380", f"127.0.0.1:{port}").replace("--host a", "--host 127.0.0.1")
        for each in values("#START_OPTIONS", ENVIRONMENT_FILE)
    )
    small = " --object-store-memory 64MiB --num-cpus"
    with (
        scratch.folder() as state,
        service(Path(state, "a"), f"{head} --include-dashboard false {small} 0", token),
        service(Path(state, "b"), f"{node} --port 0 {small} 1", token) as process,
        ftray.init(address=str(next(Path(state, "a/sessions").glob("session_*")))),
    ):

        @ftray.remote(max_retries=0)
        def work(folder: Path) -> tuple[bool, bytes]:
            import time

            (folder / "started").touch()
            time.sleep(3)  # Longer than a task gets by default.
            return "NOTIFY_SOCKET" in os.environ, bytes(1 << 20)

        result = work.remote(tmp_path)
        wait_for_file(tmp_path / "started")
        process.terminate()
        assert process.wait(50) == 0
        assert ftray.get(result) == (False, bytes(1 << 20))
