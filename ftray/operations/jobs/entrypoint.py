"""Runs a job's entrypoint under `guard.py`, and reads its output.

Role: shell, in the supervisor's worker. stdout and stderr share one pipe, so their order is kept.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import select
import signal
import subprocess
import sys
from collections.abc import Mapping

from ftray.driver.projects.discovery import UV_RUN_VARIABLE
from ftray.runtime_env import THREAD_VARIABLES

GUARD = os.path.join(os.path.dirname(os.path.abspath(__file__)), "guard.py")
PIPE_BYTES = 1 << 20
GPU_VARIABLES = ("CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES")


def variables_for(
    worker: Mapping[str, str], node: Mapping[str, str], own: Mapping[str, str], gpus: bool
) -> dict[str, str]:
    """The entrypoint's environment: the worker's, without the limits that only suit a task.

    `node` has the variables that the node started with, and `own` those of the job's `env_vars`.
    """
    variables = {"PYTHONUNBUFFERED": "1", **worker}
    variables.pop(UV_RUN_VARIABLE, None)  # The node may have been started with `uv run`.
    for name in (*THREAD_VARIABLES, *(() if gpus else GPU_VARIABLES)):
        if name not in own:
            variables.pop(name, None)
            if name in node:
                variables[name] = node[name]
    folder = os.path.dirname(sys.executable)
    path = variables.get("PATH", os.defpath)
    if "PATH" not in own and path.split(os.pathsep)[0] != folder:  # `python` must be the one that has ftray.
        variables["PATH"] = folder + os.pathsep + path
    return variables


def node_variables() -> dict[str, str]:
    """The environment before this worker changed it."""
    with open("/proc/self/environ", "rb") as file:
        pairs = (os.fsdecode(entry).partition("=") for entry in file.read().split(b"\0"))
    return {name: value for name, _, value in pairs}


class Entrypoint:
    """A running entrypoint. The constructor raises OSError. One thread calls `read`; any other may call `stop`."""

    def __init__(self, command: str, variables: Mapping[str, str]) -> None:
        self._output, output_w = os.pipe()
        self._reports, reports_w = os.pipe()
        with contextlib.suppress(OSError):  # The user's quota of pipe memory may be used up.
            fcntl.fcntl(self._output, fcntl.F_SETPIPE_SZ, PIPE_BYTES)
        try:
            self._guard = subprocess.Popen(
                [sys.executable, "-I", "-S", GUARD, str(reports_w), command],
                stdin=subprocess.PIPE,
                stdout=output_w,
                stderr=output_w,
                pass_fds=(reports_w,),
                env=variables,
                start_new_session=True,
                bufsize=0,
            )
        finally:
            os.close(output_w)
            os.close(reports_w)
        os.set_blocking(self._output, False)
        self._poll = select.poll()
        self._poll.register(self._output, select.POLLIN)
        self._poll.register(self._reports, select.POLLIN)
        self._reported = b""
        self.exit_code: int | None = None
        """The exit code, once all the entrypoint's processes have ended. It is negative for a signal."""

    def read(self) -> bytes:
        """Waits for output. Empty at the end."""
        while self.exit_code is None:
            ready = dict(self._poll.poll())
            if self._reports in ready:
                self._read_report()
            elif data := os.read(self._output, PIPE_BYTES):
                return data
            else:
                self._poll.unregister(self._output)
        try:
            return os.read(self._output, PIPE_BYTES)
        except BlockingIOError:  # A process that could not be killed still has the pipe.
            return b""

    def _read_report(self) -> None:
        if data := os.read(self._reports, 64):
            self._reported += data
            return
        guard_code = self._guard.wait()
        numbers = [int(line) for line in self._reported.split()]
        if len(numbers) == 1:  # The guard was killed.
            with contextlib.suppress(OSError):
                os.killpg(numbers[0], signal.SIGKILL)
        self.exit_code = numbers[1] if len(numbers) == 2 else guard_code or 1

    def stop(self, grace_s: float) -> None:
        """Sends SIGTERM, and SIGKILL after the grace time. A further call can shorten that."""
        assert self._guard.stdin is not None
        with contextlib.suppress(BrokenPipeError):
            self._guard.stdin.write(b"%f\n" % grace_s)
