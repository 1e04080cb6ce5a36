"""One node in a Slurm job: `ftray start --block` with a private session root on the machine's own disk.

Role: shell. Jobs that share a machine never see each other's sessions, and the folder ends with the node.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

from ftray.operations.slurm.commands import SlurmError, one_line
from ftray.raylet.session import folders, scratch
from ftray.raylet.session.job_folder_store import JobFolderStore, kept_folders
from ftray.raylet.session.launcher import python_command
from ftray.raylet.session.signals import tied
from ftray.raylet.session.spec import OUTLASTS_SIGTERM_VARIABLE

STOP_TIMEOUT_S = 15.0
WARNINGS = (signal.SIGUSR1, signal.SIGUSR2)
"""What `sbatch --signal` usually sends, to every process of a job step."""


@contextlib.contextmanager
def session_root(parent: str | None) -> Iterator[str]:
    """A private folder. Variables in `parent` are this machine's. Raises FtrayError."""
    if parent is None:
        with scratch.folder() as root:
            yield root
        return
    parent = os.path.abspath(os.path.expandvars(parent))
    try:
        root = tempfile.mkdtemp(prefix="ftray", dir=parent)
    except OSError as error:
        raise SlurmError(f"cannot create a folder in {parent}: {error.strerror}; choose another one") from None
    try:
        yield root
    finally:
        if not kept_folders(scratch.job_files_root(root)):  # Otherwise `Node.move_job_files` has named them.
            folders.remove_tree(root)


class Node:
    """A node process in a Slurm job. Create it in the main thread. The node stops if this process is killed."""

    def __init__(self, arguments: Sequence[str], root: str, outlasts_sigterm: bool = False) -> None:
        """Starts the node. `arguments` are the arguments of `ftray`, with `start` and `--block`."""
        self.root = root
        self._cluster_id = ""
        tie = tied(signal.SIGINT)

        def prepare() -> None:
            tie()
            signal.signal(signal.SIGINT, signal.SIG_DFL)  # A shell ignores it in background commands.
            for signum in WARNINGS:
                signal.signal(signum, signal.SIG_IGN)

        self.process = subprocess.Popen(
            [*python_command("ftray.cli"), *arguments, "--json", f"--session-root={root}"],
            env={**os.environ, OUTLASTS_SIGTERM_VARIABLE: "1"} if outlasts_sigterm else None,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            preexec_fn=prepare,
        )

    def wait_until_ready(self) -> dict[str, Any]:
        """The answer of `ftray start --json`. Raises SlurmError."""
        assert self.process.stdout is not None
        with self.process.stdout as output:
            line = output.readline()
        try:
            answer: dict[str, Any] = json.loads(line)
        except ValueError:
            raise SlurmError(f"the node exited with code {self.process.wait()} before it was ready") from None
        if not answer["ok"]:
            raise SlurmError(one_line("; ".join(filter(None, (answer["error"], answer["remedy"])))))
        self._cluster_id = answer["cluster_id"]
        return answer

    def stop(self) -> None:
        """Stops the node without a drain."""
        self.process.send_signal(signal.SIGINT)
        try:
            self.process.wait(STOP_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            self.process.kill()
            self.process.wait()
        for session in folders.folders(self.root):
            folders.clean_session(session)  # A killed node may have spilled objects elsewhere.

    def move_job_files(self, destination: str, on_begin: Callable[[], None] = lambda: None) -> None:
        """Saves what jobs have written on the stopped node. The machine's disk is out of reach after the Slurm job."""
        root = scratch.job_files_root(self.root)
        if not (self._cluster_id and os.path.isdir(root)):
            return
        with contextlib.suppress(OSError):
            JobFolderStore(root, "").sweep("", time.time())  # A killed node has not put its folders away.
        for path in [path for path, label in kept_folders(root) if label.cluster_id == self._cluster_id]:
            on_begin()
            try:
                os.makedirs(destination, 0o700, exist_ok=True)
                outcome = f"were moved to {shutil.move(path, destination)}"
            except OSError as error:
                outcome = f"remain in {path}, since they cannot be moved: {error}"
            print(f"ftray: the files that a job has written on {socket.gethostname()} {outcome}", file=sys.stderr)

    def save_logs(self, destination: str) -> None:
        for session in folders.folders(self.root):
            try:
                shutil.copytree(Path(session, "logs"), destination, dirs_exist_ok=True)
            except OSError as error:
                print(f"ftray: cannot save the node's logs in {destination}: {error}", file=sys.stderr)
