"""The job's driver: a process of its own, which the demo kills once and starts again.

Role: shell, for both sides. The driver knows nothing of earlier runs: it only passes `checkpoint_dir` to `init`. It
asks the demo over a pipe whether to count once more, and sends its results there.
"""

from __future__ import annotations

import logging
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from multiprocessing.connection import Connection, Pipe
from typing import NamedTuple

import ftray
from ftray.chaos.demo import job
from ftray.chaos.demo.counting import Counts
from ftray.chaos.demo.killer import DRIVER, Kill
from ftray.chaos.trace import History, clock_ms, mark_resumed
from ftray.exceptions import FtrayError
from ftray.raylet.session import signals

EXIT_S = 10.0


class Order(NamedTuple):
    address: str
    checkpoint_dir: str
    chunks: Sequence[Sequence[str]]
    trace: str


class Driver:
    """Runs the job. If `kill_at` is given, `step` kills the driver when so many tasks have finished."""

    def __init__(
        self,
        order: Order,
        environ: Mapping[str, str],
        history: History,
        kill_at: int | None,
        on_kill: Callable[[Kill], None],
        on_recovery: Callable[[Kill], None],
    ) -> None:
        self._order = order
        self._environ = environ
        self._history = history
        self._kill_at = kill_at
        self._on_kill = on_kill
        self._on_recovery = on_recovery
        self._process: subprocess.Popen[bytes] | None = None
        self._finished: dict[str, int] = {}
        """The tasks that had finished at the kill, and their attempts until then."""
        self.kill: Kill | None = None

    @property
    def left(self) -> int:
        """How many kills are still to come."""
        return int(self._kill_at is not None and self.kill is None)

    @property
    def finished_before(self) -> int:
        return len(self._finished)

    @property
    def skipped(self) -> int:
        """How many of the tasks that had finished before the kill did not run again."""
        return sum(len(self._history.begins[task]) == attempts for task, attempts in self._finished.items())

    def step(self) -> None:
        """Kills the driver when that is due, and follows its restart. Call it during the job, after reading the
        trace."""
        history = self._history
        process = self._process
        kill = self.kill
        if kill is None:
            if process is not None and self._kill_at is not None and len(history.ended) >= self._kill_at:
                tasks = [task for task in history.ended if not task.startswith((job.GATHERER, job.GATHER_PREFIX))]
                self._finished = {task: len(history.begins[task]) for task in tasks}
                self.kill = Kill(DRIVER, process.pid, clock_ms())
                process.kill()
                self._on_kill(self.kill)
        elif kill.recovery_ms is None and (again_ms := history.retried_at(DRIVER, kill.at_ms, kill.pid)) is not None:
            kill.recovery_ms = again_ms - kill.at_ms
            self._on_recovery(kill)

    def run(self, once_more: Callable[[], bool]) -> list[Counts]:
        """Returns what `job.run` does. Raises FtrayError if a driver ends by itself."""
        while True:
            ours, theirs = Pipe()
            with theirs:
                process = self._process = subprocess.Popen(
                    [sys.executable, "-m", __name__, str(theirs.fileno())],
                    stdin=subprocess.DEVNULL,
                    env={**os.environ, **self._environ},
                    pass_fds=[theirs.fileno()],
                    process_group=0,
                    preexec_fn=signals.tied(signal.SIGKILL),
                )
            try:
                results = self._serve(ours, once_more)
                process.wait(EXIT_S)
                return results
            except EOFError, OSError:
                if self.kill is None or self.kill.pid != process.pid:
                    raise FtrayError(f"the job's driver ended with exit code {process.wait()}") from None
            finally:
                ours.close()
                process.kill()
                process.wait()

    def _serve(self, pipe: Connection, once_more: Callable[[], bool]) -> list[Counts]:
        pipe.send(tuple(self._order))
        while (results := pipe.recv()) is None:
            pipe.send(once_more())
        return list(results)


def main(pipe: Connection) -> None:
    def once_more() -> bool:
        pipe.send(None)
        return bool(pipe.recv())

    order = Order(*pipe.recv())
    ftray.init(address=order.address, checkpoint_dir=order.checkpoint_dir)
    logging.getLogger("ftray").setLevel(logging.ERROR)  # the demo reports its kills itself
    mark_resumed(order.trace, DRIVER)
    pipe.send(job.run(order.chunks, order.trace, once_more))
    ftray.shutdown()


if __name__ == "__main__":
    main(Connection(int(sys.argv[1])))
