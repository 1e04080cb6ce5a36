"""The user's program under `ftray slurm run`, which must get each signal once.

Role: shell. `scancel`, the time limit and Ctrl-C signal the program as well as this process, whereas `scancel --batch`
and `kill` signal only this process. An idle sentinel process beside the program tells the two apart: if the signal ends
the sentinel, it has reached the program too.

Rejected: the sender's pid (slurmstepd sends both kinds); a process group for the program (Slurm ignores groups).
"""

from __future__ import annotations

import signal
import subprocess
import time
from collections.abc import Mapping, Sequence

from ftray.operations.slurm.commands import SlurmError
from ftray.raylet.session.signals import tied

FORWARDED = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)
SPREAD_S = 1.0
"""How long one signal may take to reach all processes."""


def _sentinel() -> subprocess.Popen[bytes]:
    return subprocess.Popen(["/bin/sh", "-c", "read line"], stdin=subprocess.PIPE)


class Program:
    """The process of the user's program. Create it in the main thread. The program gets SIGTERM if this process is
    killed."""

    def __init__(self, command: Sequence[str], environ: Mapping[str, str], stdout: int | None) -> None:
        self._sentinel = _sentinel()
        self._delivered_at: dict[int, float] = {}
        try:
            self.process = subprocess.Popen(command, env=environ, stdout=stdout, preexec_fn=tied(signal.SIGTERM))
        except OSError as error:
            self.close()
            raise SlurmError(f"cannot run {command[0]}: {error.strerror}") from None

    def forward(self, signum: int) -> None:
        """Passes on a signal that this process got, unless the program got it too."""
        try:
            self._sentinel.wait(SPREAD_S)
        except subprocess.TimeoutExpired:
            self.process.send_signal(signum)
        else:
            self.close()
            self._sentinel = _sentinel()
        self._delivered_at[signum] = time.monotonic()

    def warn(self, signum: int) -> None:
        """Passes on a signal that the nodes got, unless it went to the whole job."""
        try:
            self._sentinel.wait(SPREAD_S)
        except subprocess.TimeoutExpired:
            if signum not in self._delivered_at or time.monotonic() - self._delivered_at[signum] > 3 * SPREAD_S:
                self.process.send_signal(signum)

    def close(self) -> None:
        self._sentinel.communicate()
