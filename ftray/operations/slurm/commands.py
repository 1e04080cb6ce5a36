"""Runs Slurm's client commands.

Role: shell. Rejected: slurmrestd (few sites run it); `--json` (it needs plugins, and its shape changes by release).
"""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
from collections.abc import Mapping, Sequence

from ftray.exceptions import FtrayError

TIMEOUT_S = 60.0
MESSAGE_CHARS_MAX = 600


class SlurmError(FtrayError):
    """A Slurm command failed, or a job cannot run a cluster."""


class NoAnswerError(SlurmError):
    """A command did not end in time. It may have taken effect."""


def not_installed(program: str, error: OSError) -> SlurmError:
    return SlurmError(f"cannot run {program}: {error.strerror}; put Slurm's commands on this machine's PATH")


def one_line(text: str) -> str:
    """Another program's output, fit for a message."""
    return "".join(filter(str.isprintable, " ".join(text.split())))[-MESSAGE_CHARS_MAX:]


def call(command: Sequence[str], environ: Mapping[str, str], timeout_s: float = TIMEOUT_S, stdin: str = "") -> str:
    """Returns the command's output. Raises SlurmError."""
    pipe = subprocess.PIPE
    try:
        process = subprocess.Popen(command, env=environ, stdin=pipe, stdout=pipe, stderr=pipe, process_group=0)
    except OSError as error:
        raise not_installed(command[0], error) from None
    with process:
        try:
            output, errors = process.communicate(os.fsencode(stdin), timeout_s)
        except subprocess.TimeoutExpired:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)  # Sites often wrap the commands in scripts.
            raise NoAnswerError(f"{command[0]} did not answer within {timeout_s:g} s") from None
    if process.returncode:
        raise SlurmError(one_line(errors.decode(errors="replace")) or f"{command[0]} exited with {process.returncode}")
    return output.decode(errors="replace")
