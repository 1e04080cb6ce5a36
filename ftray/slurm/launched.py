"""The main process of a job that the autoscaler submitted: it runs one node, and drains it before the time limit.

Role: shell. Its arguments are the seconds that the drain may take, the folder for the logs of a failed node, and the
arguments of `ftray`. Slurm sends it SIGUSR1 at least that long before the limit.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading

from ftray.exceptions import FtrayError
from ftray.session.launcher import python_command
from ftray.slurm.allocation import memory_of_job, memory_options
from ftray.slurm.node import Node, session_root

TASKS_SHARE = 0.75
"""The part of the time that running tasks get. Objects move in the rest."""


def _drain(node: Node, node_id: str, notice_s: float) -> None:
    command = [
        *python_command("ftray.cli"), "drain", node_id, "--no-wait", f"--deadline={notice_s * TASKS_SHARE}",
        "--reason=its Slurm job reaches the time limit", f"--session-root={node.root}",
    ]  # fmt: skip
    if subprocess.run(command, stdin=subprocess.DEVNULL, check=False).returncode:
        node.process.terminate()


def _run(notice_s: float, log_dir: str, arguments: list[str]) -> int:
    with session_root(None) as root:
        # The later of two equal options counts, so the node type's sizes replace these.
        node = Node([arguments[0], *memory_options(memory_of_job(os.environ)), *arguments[1:]], root)
        # Slurm signals every process of the job, but `scancel --batch` only this one.
        signal.signal(signal.SIGTERM, lambda signum, frame: node.process.terminate())
        signal.signal(signal.SIGUSR1, lambda signum, frame: node.process.terminate())
        try:
            node_id = node.wait_until_ready()["node_id"]
            signal.signal(
                signal.SIGUSR1,
                lambda signum, frame: threading.Thread(target=_drain, args=(node, node_id, notice_s)).start(),
            )
            print(f"node {node_id} is ready; its session is in {root}", flush=True)
            return node.process.wait()
        finally:
            node.stop()
            if node.process.returncode:
                node.save_logs(os.path.join(log_dir, f"ftray-{os.environ['SLURM_JOB_ID']}"))


def main() -> None:
    notice_s, log_dir, *arguments = sys.argv[1:]
    try:
        sys.exit(1 if _run(float(notice_s), log_dir, arguments) else 0)
    except FtrayError as error:
        sys.exit(f"Error: {error}")


if __name__ == "__main__":
    main()
