"""A cluster that is started by this tree or by an earlier release, which is extracted from the git history."""

from __future__ import annotations

import json
import os
import secrets
import shutil
import signal
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

import pytest
from support.processes import ROOT

from ftray.cluster_utils import free_ports

RELEASES = ("c9b2a70", "790a4a6", "5f46064", "5331cec", "bb2c3bf")
"""The commits of all releases, oldest first."""


def extract(commit: str, folder: Path) -> Path:
    """Writes a release's package into a directory, and returns the directory."""
    try:
        archive = subprocess.run(["git", "-C", str(ROOT), "archive", commit, "ftray"], capture_output=True, check=True)
    except OSError, subprocess.CalledProcessError:
        pytest.skip(f"needs git and a clone whose history has the release at commit {commit}")
    subprocess.run(["tar", "-x", "-C", str(folder)], input=archive.stdout, check=True)
    if not hasattr(os, "memfd_create"):
        shutil.copy(Path(__file__).parent / "programs" / "missing_calls.py", folder / "sitecustomize.py")
        for guard in folder.glob("ftray/jobs/guard.py"):  # It runs without `site`.
            guard.write_text(guard.read_text().replace("setsid=True", "setpgroup=0"))
    return folder


class ReleaseCluster:
    """Processes that each run the release in a given directory. Each node has a session root of its own."""

    def __init__(self, stack: ExitStack) -> None:
        self._stack = stack
        self.root = stack.enter_context(tempfile.TemporaryDirectory(prefix="ftray-"))
        self.token = secrets.token_hex(32)
        self.heads = [f"127.0.0.1:{port}" for port in free_ports(3)]
        self.address = ",".join(self.heads)

    def python(self, release: Path, node: str, *arguments: str) -> subprocess.Popen[str]:
        environ = {"PYTHONPATH": str(release), "FTRAY_TOKEN": self.token, "FTRAY_SESSION_ROOT": f"{self.root}/{node}"}
        environ["PYTHONDONTWRITEBYTECODE"] = ""  # Dozens of processes start, so each module is compiled only once.
        process = self._stack.enter_context(subprocess.Popen(
            [sys.executable, "-P", *arguments], env={**os.environ, **environ}, cwd=self.root, text=True,
            stdin=subprocess.PIPE, stdout=subprocess.PIPE,
        ))  # fmt: skip
        self._stack.callback(process.send_signal, signal.SIGINT)
        return process

    def start_node(self, release: Path, node: str, *arguments: str) -> subprocess.Popen[str]:
        return self.python(
            release, node, "-m", "ftray.cli", "start", "--block", "--json", "--host", "127.0.0.1",
            "--object-store-memory", "80MB", "--resources", json.dumps({node: 100}), *arguments,
        )  # fmt: skip

    def start_head(self, release: Path, index: int, *arguments: str) -> subprocess.Popen[str]:
        return self.start_node(
            release, f"head{index}", "--head", "--heads", self.address, "--num-cpus", "0",
            "--port", self.heads[index].rpartition(":")[2], "--gcs-dir", f"{self.root}/gcs{index}", *arguments,
        )  # fmt: skip

    def start_only_head(self, release: Path, *arguments: str) -> subprocess.Popen[str]:
        return self.start_node(
            release, "head", "--head", "--num-cpus", "1", "--port", self.heads[0].rpartition(":")[2],
            "--gcs-dir", f"{self.root}/gcs", *arguments,
        )  # fmt: skip


def read_line(process: subprocess.Popen[str]) -> str:
    assert process.stdout is not None
    return process.stdout.readline().strip()


def wait_ready(node: subprocess.Popen[str]) -> int:
    """Returns the pid of the node process."""
    answer = json.loads(read_line(node))
    assert answer["ok"], answer
    return int(answer["pid"])
