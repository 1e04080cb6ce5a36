"""A cluster on all nodes of the enclosing allocation, with one program that uses it.

Role: shell. `srun` starts `agent.py` on each node. Agents' reports, signals and exits arrive in one queue, which the
main thread reads. Closing srun's stdin stops the cluster, so it also ends when this process is killed.

Rejected: one job step for each node (a load on slurmctld, which limits their number).
"""

from __future__ import annotations

import contextlib
import os
import queue
import secrets
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Mapping, Sequence

import msgspec

from ftray.base.token_variables import TOKEN_FILE_VARIABLE, TOKEN_VARIABLE, child_environment
from ftray.base.wire.text import listed
from ftray.operations.slurm.agent import REPORT_PREFIX, Plan, Report
from ftray.operations.slurm.allocation import step_environment
from ftray.operations.slurm.commands import SlurmError, not_installed
from ftray.operations.slurm.node import STOP_TIMEOUT_S, session_root
from ftray.operations.slurm.program import FORWARDED, Program
from ftray.raylet.session.launcher import python_command
from ftray.raylet.session.spec import TOKEN_BYTES

NAMES_SHOWN_MAX = 10
SRUN_EXIT_S = 5.0


class _InterruptedError(Exception):
    def __init__(self, signum: int) -> None:
        self.signum = signum


def _write_orders(step: subprocess.Popen[bytes], orders: queue.SimpleQueue[bytes | None]) -> None:
    """Writes the orders to srun's input. It runs in a thread, because the plan of a large job exceeds the pipe, which
    srun does not read while it waits for its step."""
    assert step.stdin is not None
    with contextlib.suppress(OSError), step.stdin as pipe:  # The exit of srun is an event of its own.
        while (line := orders.get()) is not None:
            pipe.write(line + b"\n")
            pipe.flush()


class AllocationCluster:
    """A cluster on the nodes of a Slurm allocation. Use it once, in the main thread: it takes over the process's
    signals."""

    def __init__(self, plan: Plan, environ: Mapping[str, str], say: Callable[[str], None]) -> None:
        self._plan = plan
        self._say = say
        self._environ = child_environment(environ)
        self._token = secrets.token_hex(TOKEN_BYTES)
        self._events: queue.SimpleQueue[Report | int | subprocess.Popen[bytes]] = queue.SimpleQueue()
        """Agents' reports, the numbers of signals, and processes that have exited."""
        self._steps: dict[subprocess.Popen[bytes], queue.SimpleQueue[bytes | None]] = {}
        """Each srun, with the lines for its stdin."""
        self._is_saving = False
        """Whether an agent moves jobs' files to the shared disk, which may take any time."""

    def run(self, sruns: Sequence[Sequence[str]], program: Sequence[str], timeout_s: float, stdout: int | None) -> int:
        """Returns the program's exit code, or 128 plus the signal that ended it. Raises FtrayError."""
        for signum in FORWARDED:
            if signal.getsignal(signum) is not signal.SIG_IGN:  # As under nohup.
                signal.signal(signum, lambda signum, frame: self._events.put(signum))
        try:
            for srun in sruns:
                self._start_step(srun)
            address, roots = self._form(timeout_s)
            heads = self._plan.heads
            self._say(f"{len(roots)} node(s) ready; heads: {listed(heads, NAMES_SHOWN_MAX)}; address: {address}")
            with contextlib.ExitStack() as cleanup:
                root = self._local_root(roots) or cleanup.enter_context(session_root(None))
                fd, token_file = tempfile.mkstemp(prefix="token", dir=root)  # It ends with the root.
                with open(fd, "w", encoding="ascii") as file:
                    file.write(self._token)
                variables = {"FTRAY_ADDRESS": address, "FTRAY_SESSION_ROOT": root, TOKEN_FILE_VARIABLE: token_file}
                return self._run_program(program, variables, stdout)
        except _InterruptedError as interrupted:
            self._say(f"{signal.Signals(interrupted.signum).name} arrived before the program started")
            return 128 + interrupted.signum
        finally:
            self._stop()

    def _start_step(self, srun: Sequence[str]) -> None:
        try:
            step = subprocess.Popen(
                [*srun, *python_command("ftray.operations.slurm.agent")],
                env=step_environment({**self._environ, TOKEN_VARIABLE: self._token}),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                start_new_session=True,  # Ctrl-C is for the program.
            )
        except OSError as error:
            raise not_installed("srun", error) from None
        self._steps[step] = queue.SimpleQueue()
        threading.Thread(target=_write_orders, args=(step, self._steps[step]), daemon=True).start()
        threading.Thread(target=self._read_reports, args=(step,), daemon=True).start()

    def _read_reports(self, step: subprocess.Popen[bytes]) -> None:
        assert step.stdout is not None
        for line in step.stdout:
            try:
                report = msgspec.json.decode(line.partition(REPORT_PREFIX)[2], type=Report)
            except msgspec.DecodeError:  # Such as the output of a site's task prolog.
                sys.stderr.write(line.decode(errors="replace"))
                continue
            if report.event == "saving":
                self._is_saving = True
            else:
                self._events.put(report)
        step.wait()
        self._events.put(step)

    def _tell_agents(self, line: bytes | None) -> None:
        """Sends a line to all agents. None ends their input."""
        for orders in self._steps.values():
            orders.put(line)

    def _form(self, timeout_s: float) -> tuple[str, dict[str, str]]:
        """Returns the cluster's address, and the session root of each node."""
        plan = self._plan
        deadline = time.monotonic() + timeout_s
        self._tell_agents(msgspec.json.encode(plan))
        reports: dict[str, dict[str, str]] = {"listening": {}, "ready": {}, "signalled": {}}

        def collect(event: str, nodes: Sequence[str]) -> dict[str, str]:
            while len(reports[event]) < len(nodes):
                try:
                    arrived = self._events.get(timeout=max(0.0, deadline - time.monotonic()))
                except queue.Empty:
                    late = [each for each in nodes if each not in reports[event]]
                    raise SlurmError(
                        f"{listed(late, NAMES_SHOWN_MAX)} did not join the cluster "
                        f"within {timeout_s:g} s: check the node with `sinfo` and the network between the nodes, "
                        "exclude it with `sbatch --exclude`, or allow more time with --timeout"
                    ) from None
                if isinstance(arrived, int):
                    raise _InterruptedError(arrived)
                if isinstance(arrived, Report) and arrived.event == "signalled" and int(arrived.text) == signal.SIGTERM:
                    raise _InterruptedError(signal.SIGTERM)
                if isinstance(arrived, subprocess.Popen):
                    raise SlurmError(
                        f"srun exited with code {arrived.returncode} before the cluster was ready; see its "
                        f"output above. Each node must be up, and have ftray and {sys.executable}"
                    )
                if arrived.event == "ended":
                    raise SlurmError(f"cannot start the node on {arrived.node}: {arrived.text or 'it was stopped'}")
                reports[arrived.event][arrived.node] = arrived.text
            return reports[event]

        listening = collect("listening", plan.heads)
        address = ",".join(listening[head] for head in plan.heads)
        self._tell_agents(address.encode())
        return address, collect("ready", list(plan.options))

    def _local_root(self, roots: Mapping[str, str]) -> str | None:
        """The session root of this machine's node. There is none on a login machine."""
        for name in (self._environ.get("SLURMD_NODENAME", ""), socket.gethostname().split(".")[0]):
            if name in roots and os.path.isdir(roots[name]):
                return roots[name]
        return None

    def _run_program(self, command: Sequence[str], variables: Mapping[str, str], stdout: int | None) -> int:
        with contextlib.closing(Program(command, {**self._environ, **variables}, stdout)) as program:

            def wait() -> None:
                program.process.wait()
                self._events.put(program.process)

            threading.Thread(target=wait, daemon=True).start()
            while (event := self._events.get()) is not program.process:
                if isinstance(event, int):
                    program.forward(event)
                elif isinstance(event, subprocess.Popen):
                    continue
                elif event.event == "signalled" and event.node == next(iter(self._plan.options)):
                    program.warn(int(event.text))
                elif event.event == "ended" and event.text:
                    self._say(f"lost {event.node}: {event.text}; the program continues")
        code = program.process.returncode
        return 128 - code if code < 0 else code

    def _stop(self) -> None:
        self._tell_agents(None)
        deadline = time.monotonic() + STOP_TIMEOUT_S + SRUN_EXIT_S
        for step in self._steps:
            try:
                step.wait(max(0.0, deadline - time.monotonic()))
            except subprocess.TimeoutExpired:
                if self._is_saving:
                    self._say("waiting until the files that jobs have written are moved")
                    step.wait()
                    continue
                self._say("a node does not stop: asking Slurm to kill it")
                step.terminate()
                with contextlib.suppress(subprocess.TimeoutExpired):
                    step.wait(SRUN_EXIT_S)
                step.kill()
                step.wait()
