"""The main process of a job that the autoscaler submitted: it runs one node, and drains it before the job ends.

Role: shell. Its arguments are the seconds that the drain may take, the folder for the logs of a failed node, and the
arguments of `ftray`. Slurm sends it SIGUSR1 at least that long before the time limit. A preemption is announced only
to a job's steps, so it keeps an idle step that reports SIGTERM.

Rejected: running the node in that step (sites that limit or forbid steps would get no node at all).
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator

from ftray.base.token_variables import child_environment
from ftray.exceptions import FtrayError
from ftray.operations.slurm import allocation
from ftray.operations.slurm.commands import SlurmError, call
from ftray.operations.slurm.node import Node, session_root
from ftray.raylet.session.launcher import python_command

TASKS_SHARE = 0.75
"""The part of the time that running tasks get. Objects move in the rest."""
ASK_TIMEOUT_S = 5.0
STEP_EXIT_S = 2.0
NOTICE = b"ftray-notice"
WATCH = f"trap '' USR1 USR2; trap 'echo {NOTICE.decode()}; exit 0' TERM; read line; exit 0"


def _ask(command: list[str]) -> str:
    """The output of a Slurm command. It is empty if the controller does not answer, since the node is of use without
    it."""
    try:
        return call(command, {**os.environ, **allocation.EPOCH_TIMES}, ASK_TIMEOUT_S)
    except SlurmError as error:
        print(f"`{' '.join(command)}` failed, so this node may not know when it ends: {error}", flush=True)
        return ""


def _end_s(job: str) -> int:
    return allocation.end_of_job(job, _ask(allocation.details_command(job)))


def _labels(job: str) -> dict[str, str]:
    labels = allocation.end_labels(_end_s(job))
    if partition := os.environ.get("SLURM_JOB_PARTITION"):
        labels |= allocation.market_labels(_ask(["scontrol", "--all", "show", "partition", partition]))
    return labels


def with_labels(arguments: list[str], labels: dict[str, str]) -> list[str]:
    """The arguments of `ftray start` with further labels. Its own win."""
    given = [each.partition("=")[2] for each in arguments if each.startswith("--labels=")]
    return [*arguments, f"--labels={json.dumps(labels | json.loads(given[-1] if given else '{}'))}"]


@contextlib.contextmanager
def watching_for_preemption(job: str, on_notice: Callable[[], None]) -> Iterator[None]:
    """Calls `on_notice` in a thread when Slurm sends SIGTERM to the job's steps."""
    command = [
        "srun",
        f"--jobid={job}",
        "--nodes=1",
        "--ntasks=1",
        "--overlap",
        "--mem=0",
        "--gres=none",
        "--mpi=none",
        "--cpu-bind=none",
        "--job-name=ftray-notice",
        "--quiet",
        "/bin/sh",
        "-c",
        WATCH,
    ]
    try:
        pipe = subprocess.PIPE
        environ = allocation.step_environment(child_environment(os.environ))
        step = subprocess.Popen(command, env=environ, stdin=pipe, stdout=pipe)
    except OSError as error:
        print(f"cannot run srun ({error.strerror}), so this node gets no notice of a preemption", flush=True)
        yield
        return

    def watch() -> None:
        assert step.stdout is not None
        with step.stdout as output:
            if any(NOTICE in line for line in output):
                on_notice()

    threading.Thread(target=watch, daemon=True).start()
    try:
        yield
    finally:
        assert step.stdin is not None
        step.stdin.close()
        with contextlib.suppress(subprocess.TimeoutExpired):  # Slurm ends the step with the job.
            step.wait(STEP_EXIT_S)


def _drain(node: Node, node_id: str, notice_s: float, reason: str) -> None:
    command = [
        *python_command("ftray.cli"),
        "drain",
        node_id,
        "--no-wait",
        f"--deadline={notice_s * TASKS_SHARE}",
        f"--reason={reason}",
        f"--session-root={node.root}",
    ]
    if subprocess.run(command, stdin=subprocess.DEVNULL, check=False).returncode:
        node.process.terminate()


def _run(notice_s: float, log_dir: str, arguments: list[str]) -> int:
    job = os.environ["SLURM_JOB_ID"]
    terminated = threading.Event()
    arguments = with_labels(arguments, _labels(job))
    with session_root(None) as root:
        # The later of two equal options counts, so the node type's sizes replace these.
        sizes = allocation.memory_options(allocation.memory_of_job(os.environ))
        node = Node([arguments[0], *sizes, *arguments[1:]], root)

        def terminate(signum: int, frame: object) -> None:
            terminated.set()
            node.process.terminate()

        def on_notice(reason: str) -> None:
            end_s = _end_s(job)
            left_s = min(notice_s, end_s - time.time()) if end_s else notice_s
            if left_s > 0 and not terminated.is_set():  # Otherwise the job is ending, and the node is told itself.
                _drain(node, node_id, left_s, reason)

        # Slurm signals every process of the job, but `scancel --batch` only this one.
        signal.signal(signal.SIGTERM, terminate)
        signal.signal(signal.SIGUSR1, terminate)
        try:
            node_id = node.wait_until_ready()["node_id"]
            limit = ("its Slurm job reaches the time limit",)
            signal.signal(signal.SIGUSR1, lambda signum, frame: threading.Thread(target=on_notice, args=limit).start())
            with watching_for_preemption(job, lambda: on_notice("its Slurm job is being preempted")):
                print(f"node {node_id} is ready; its session is in {root}", flush=True)
                return node.process.wait()
        finally:
            node.stop()
            node.move_job_files(os.path.join(log_dir, f"ftray-files-{job}"))
            if node.process.returncode:
                node.save_logs(os.path.join(log_dir, f"ftray-{job}"))


def main() -> None:
    notice_s, log_dir, *arguments = sys.argv[1:]
    try:
        sys.exit(1 if _run(float(notice_s), log_dir, arguments) else 0)
    except FtrayError as error:
        sys.exit(f"Error: {error}")


if __name__ == "__main__":
    main()
