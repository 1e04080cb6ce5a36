"""Runs `ftray` commands under a session root of their own."""

from __future__ import annotations

import json
import subprocess
import sys
import time
from typing import Any

import psutil
from support.processes import environ_without_settings

from ftray.raylet.session.dir_lock import start_ticks

TIMEOUT_S = 40


class Shell:
    """Runs the command line with one session root."""

    def __init__(self, root: str) -> None:
        self.root = root
        kept = environ_without_settings()
        self.environ = {**kept, "FTRAY_SESSION_ROOT": root, "COLUMNS": "150"}

    def command(self, *arguments: str) -> list[str]:
        return [sys.executable, "-m", "ftray.cli", *arguments]

    def run(self, *arguments: str, code: int = 0, **environ: str) -> subprocess.CompletedProcess[str]:
        done = subprocess.run(
            self.command(*arguments),
            env={**self.environ, **environ},
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
            check=False,
        )
        assert done.returncode == code, f"exit code {done.returncode}\n{done.stdout}\n{done.stderr}"
        return done

    def ask(self, *arguments: str, code: int = 0, **environ: str) -> dict[str, Any]:
        done = self.run(*arguments, "--json", code=code, **environ)
        assert done.stderr == ""
        answer = json.loads(done.stdout)
        assert isinstance(answer, dict) and answer["ok"] is (code == 0)
        return answer

    def start_head(self, *arguments: str) -> dict[str, Any]:
        return self.ask("start", "--head", "--port", "0", "--num-cpus", "1", *arguments)


def wait_for_end(processes: list[psutil.Process]) -> None:
    """Until all of them are gone, or dead and waiting for whoever adopted them to look."""
    deadline = time.monotonic() + TIMEOUT_S
    for process in processes:
        while start_ticks(process.pid):
            assert time.monotonic() < deadline, f"{process} still runs"
            time.sleep(0.005)
