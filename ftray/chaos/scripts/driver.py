"""Runs a user's program, one process for each round, and observes each run.

Role: shell. Nothing blocks: `read_events` moves a run on, from the program to its check and to its observation.

Rule: the program dies with the harness, and its process group ends with its run.
"""

from __future__ import annotations

import functools
import itertools
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from pathlib import Path
from typing import NamedTuple

import msgspec

from ftray.base.tails import read_tail
from ftray.chaos import compared_files
from ftray.chaos.driver import Driver
from ftray.chaos.scripts.launcher import CODE, Launch
from ftray.chaos.suite import WorkloadSpec
from ftray.chaos.trace import clock_ms
from ftray.chaos.verdicts.facts import Fact
from ftray.chaos.verdicts.judge import ERROR_LINES
from ftray.chaos.verdicts.observation import Content, Observation, content_of, log_of
from ftray.compat import child_variables
from ftray.raylet.session import checkpoint_copies, signals

ERRORS_BYTES = 16 << 10


class Round(NamedTuple):
    """A finished run. Times are those of `trace.clock_ms`."""

    observation: Observation
    begin_ms: float
    end_ms: float


class ScriptDriver(Driver):
    """Runs `workload` when `start` is called. Its files go into `folder`. `inside` gives the context in which
    processes start, and `aliases` the names that are particular to the cluster."""

    def __init__(
        self,
        number: int,
        workload: WorkloadSpec,
        launch: Launch,
        environ: Mapping[str, str],
        folder: str,
        inside: Callable[[], AbstractContextManager[None]] = nullcontext,
        aliases: Callable[[], Sequence[str]] = tuple,
    ) -> None:
        super().__init__(number)
        self._workload = workload
        self._out, self._errors, self._checked, self._printed, self._logged, self._checkpoints = (
            Path(folder, f"driver-{number}.{name}")
            for name in ("out", "errors", "checked", "printed", "logged", "checkpoints")
        )
        printed = {2: str(self._logged)} | ({} if workload.check else {1: str(self._printed)})
        self._launch = msgspec.structs.replace(launch, module=bool(workload.module), printed=printed)
        self._environ = {**os.environ, **environ, checkpoint_copies.VARIABLE: str(self._checkpoints)}
        if workload.as_ray:
            self._environ |= child_variables(self._environ)
        self._inside = inside
        self._aliases = aliases
        self.ends_ms.append(clock_ms())
        self.running = False
        self.begin_ms = 0.0
        self._end_ms: float | None = None
        """When the program ended, while its check runs."""
        self._hang: tuple[str, ...] = ()
        self._killed_streams: tuple[Content | None, Content | None] = None, None
        """The output and the log of this run's first driver, if it was restarted."""
        self.finished: list[Round] = []
        """The finished rounds that the engine has not taken yet."""

    @property
    def is_idle(self) -> bool:
        return not self.running

    @property
    def is_gone(self) -> bool:
        return not self.running

    @property
    def in_program(self) -> bool:
        """Whether a fault could hit the program now."""
        return self.running and self._end_ms is None and self.process.poll() is None

    def start(self, will_restart: bool = False) -> None:
        """Begins a run. A driver that will be restarted writes without a buffer, which its death would lose."""
        shutil.rmtree(self._checkpoints, ignore_errors=True)
        self.begin_ms = clock_ms()
        self._end_ms = None
        self._hang = ()
        self._killed_streams = None, None
        self._launch_program(self._launch, ["-u"] if will_restart else [])

    def restart(self, sessions: list[Fact]) -> None:
        """Kills the program, and starts it again with the same files and checkpoints. `sessions` are those that it
        has begun."""
        self._kill()
        self.process.wait()
        self._killed_streams = self._streams()
        self._launch_program(msgspec.structs.replace(self._launch, killed_sessions=sessions))

    def _launch_program(self, launch: Launch, python_options: Sequence[str] = ()) -> None:
        workload = self._workload
        self._printed.write_bytes(b"")
        self._logged.write_bytes(b"")
        launcher = [*python_options, "-c", CODE, msgspec.json.encode(launch).decode()]
        words = [*launcher, workload.module or workload.script, *workload.arguments]
        self._spawn(words, os.devnull, self._out, self._errors)
        self.running = True

    def _spawn(self, words: Sequence[str], given: str | Path, output: Path, log: Path) -> None:
        with open(given, "rb") as stdin, output.open("wb") as out, log.open("wb") as errors, self._inside():
            self.process = subprocess.Popen(
                [sys.executable, *words],
                stdin=stdin,
                stdout=out,
                stderr=out if output == log else errors,
                env=self._environ,
                process_group=0,
                preexec_fn=signals.tied(signal.SIGKILL),
            )

    def give_up(self, hang: Sequence[str]) -> None:
        """Ends a run that hangs as described."""
        self._hang = tuple(hang)
        self._kill()

    def read_events(self) -> None:
        if not self.running or (code := self.process.poll()) is None:
            return
        self._kill()
        if self.killed:
            self.running = False
            self.over = True
            return
        if self._end_ms is None and self._workload.check and not code:
            self._end_ms = clock_ms()
            self._spawn([self._workload.check], self._out, self._checked, self._checked)
            return
        end_ms = self._end_ms or clock_ms()
        objection: tuple[str, ...] = ()
        if self._end_ms is not None and code:
            text = f"{os.path.basename(self._workload.check)} ended with exit code {code}"
            code = 0
            objection = (text, *read_tail(self._checked, ERRORS_BYTES).splitlines()[-ERROR_LINES:])
        output, log = self._streams()
        killed_output, killed_log = self._killed_streams
        observation = Observation(
            code,
            output,
            read_tail(self._logged, ERRORS_BYTES) + read_tail(self._errors, ERRORS_BYTES),
            compared_files.read(self._workload.compare, os.getcwd(), self._workload.ignore, self._aliases()),
            (end_ms - self.begin_ms) / 1000,
            self._hang,
            objection=objection,
            log=log,
            killed_output=killed_output,
            killed_log=killed_log,
        )
        self.finished.append(Round(observation, self.begin_ms, end_ms))
        self.running = False

    def _streams(self) -> tuple[Content, Content]:
        """Reads the output and the log of the driver that has ended."""
        ignore = self._workload.ignore
        aliases = self._aliases()
        chunks = itertools.chain(_chunks(self._out), _chunks(self._printed))
        logged = itertools.chain(_chunks(self._errors), _chunks(self._logged))
        return content_of(chunks, ignore=ignore, aliases=aliases), log_of(logged, ignore=ignore, aliases=aliases)

    def _kill(self) -> None:
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(self.process.pid, signal.SIGKILL)

    def close(self) -> None:
        if self.running:
            self._kill()
            self.process.wait()
            self.running = False


def _chunks(path: Path) -> Iterator[bytes]:
    """The file's content, and a newline if its last line lacks one."""
    chunk = b"\n"
    with path.open("rb") as file:
        for chunk in iter(functools.partial(file.read, compared_files.CHUNK_BYTES), b""):
            yield chunk
    if not chunk.endswith(b"\n"):
        yield b"\n"
