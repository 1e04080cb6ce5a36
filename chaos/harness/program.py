"""The driver process that runs a workload, and its protocol with the engine.

Role: shell. `Program` starts a process that runs `main` with its `DriverSpec`. The process runs and reports rounds
until it is told to stop. It then stays connected and idle until it is told to exit, because its exit would make the
cluster clean up any leaks. Its output goes to a file.

Rules: it exits when its stdin closes, so it never outlives the engine. It stops after a failed round.
"""

from __future__ import annotations

import math
import os
import queue
import random
import subprocess
import sys
import threading
import traceback
from contextlib import AbstractContextManager, closing, suppress
from typing import Any, Literal

import msgspec

from ftray.chaos import import_shipped
from ftray.chaos.driver import Driver
from ftray.chaos.record import RESULTS
from ftray.chaos.trace import clock_ms
from ftray.chaos.workloads import WORKLOADS
from ftray.raylet.session.spec import run_hooks

HELD_S = 10.0
"""How long references and tasks may remain after the last round."""
LINES = 30
_MAIN = f"from ftray.chaos import import_shipped; import_shipped({__name__!r}).main()"


class DriverSpec(msgspec.Struct, frozen=True):
    workload: str
    driver: int
    seed: int
    trace: str
    folder: str
    heads: list[str]
    """Endpoints."""
    size_mb: int = 0
    """The data size of a round, for workloads that support it."""
    hooks: list[tuple[str, str]] = []
    """See `NodeSpec`."""


class DriverEvent(msgspec.Struct, frozen=True):
    """A message to the engine, sent as a line of JSON."""

    kind: Literal["ready", "round", "wrong", "error", "left", "end"]
    """What happened. The values mean, in order: connected; a round was correct; a round was wrong; another failure; the
    leaks after the last round; disconnected."""
    at_ms: float
    number: int = 0
    """The number of the round."""
    text: str = ""
    details: list[str] = []
    check: str = RESULTS
    """The check that this fails."""
    judged: dict[str, int] = {}
    """`WorkloadContext.judged`, cumulative."""


class Program(Driver):
    """A driver process, started within `context`. `environ` points it to the cluster."""

    def __init__(
        self, spec: DriverSpec, environ: dict[str, str], log: str, context: AbstractContextManager[None]
    ) -> None:
        super().__init__(spec.driver)
        self.log = log
        self.judged: dict[str, int] = {}
        """See `WorkloadContext`."""
        self.problem: DriverEvent | None = None
        """The failure that stopped the driver's rounds."""
        arguments = msgspec.json.encode(spec).decode()
        reader, writer = os.pipe()
        try:
            with open(log, "ab") as output, context:
                self.process = subprocess.Popen(
                    [sys.executable, "-P", "-c", _MAIN, str(writer), arguments],
                    bufsize=0,
                    stdin=subprocess.PIPE,
                    stdout=output,
                    stderr=output,
                    env={**os.environ, **environ},
                    pass_fds=[writer],
                    process_group=0,  # the engine handles Ctrl-C
                )
        except BaseException:
            os.close(reader)
            raise
        finally:
            os.close(writer)
        os.set_blocking(reader, False)
        self._reader = open(reader, "rb", buffering=0)
        self._rest = b""

    @property
    def is_idle(self) -> bool:
        return self.over or self.left is not None

    @property
    def is_gone(self) -> bool:
        return self.over

    def read_events(self) -> None:
        ended = self.process.poll() is not None
        *lines, self._rest = (self._rest + (self._reader.read() or b"")).split(b"\n")
        for line in lines:
            self._take(msgspec.json.decode(line, type=DriverEvent))
        if ended and not self.over:
            self.over = True
            if self.problem is None and self.process.returncode and not self.killed:
                how = f"its process exited with {self.process.returncode}"
                self.problem = DriverEvent("error", clock_ms(), self.rounds, how, self.log_tail())
        self.failed = self.problem is not None

    def _take(self, event: DriverEvent) -> None:
        if event.kind in ("ready", "round"):
            self.ends_ms.append(event.at_ms)
            self.judged = event.judged
        elif event.kind in ("wrong", "error"):
            self.problem = event
        elif event.kind == "left":
            self.left = event.details
        else:
            self.over = True

    def log_tail(self) -> list[str]:
        """The last lines of its output."""
        with open(self.log, encoding="utf-8", errors="replace") as file:
            return file.read()[-8192:].splitlines()[-LINES:]

    def finish(self, after_ms: float) -> None:
        """Tells the driver to stop after a round that started after that time."""
        self._send(after_ms)

    def leave(self, timeout_s: float) -> None:
        """Tells an idle driver to exit gracefully."""
        if self.is_idle:
            self._send(0)
            with suppress(subprocess.TimeoutExpired):
                self.process.wait(timeout_s)

    def _send(self, at_ms: float) -> None:
        assert self.process.stdin is not None
        with suppress(OSError):  # it has ended
            self.process.stdin.write(b"%f\n" % at_ms)

    def close(self) -> None:
        with closing(self._reader), self.process:
            self.process.kill()


# --- in the process ---------------------------------------------------------------------------------------------------


def main() -> None:
    """Runs the workload's rounds and reports them to the engine."""
    out = int(sys.argv[1])
    spec = msgspec.json.decode(sys.argv[2], type=DriverSpec)
    os.set_inheritable(out, False)
    commands: queue.SimpleQueue[float] = queue.SimpleQueue()

    def listen() -> None:
        # The interpreter aborts at its exit if a thread holds the lock of a buffered standard stream.
        with open(0, "rb", buffering=0, closefd=False) as orders:
            for line in orders:
                commands.put(float(line))
        os._exit(3)  # the engine is gone

    def report(kind: Any, number: int = 0, text: str = "", details: list[str] | None = None, **more: Any) -> None:
        os.write(out, msgspec.json.encode(DriverEvent(kind, clock_ms(), number, text, details or [], **more)) + b"\n")

    threading.Thread(target=listen, name="chaos-orders", daemon=True).start()
    number = 0
    try:
        import ftray
        from chaos.workloads.base import WorkloadContext, WrongResultError

        run_hooks(spec.hooks)
        rng = random.Random(f"{spec.seed} {spec.driver}")
        context = WorkloadContext(spec.trace, spec.folder, rng, spec.driver, spec.heads, spec.size_mb)
        ftray.init(log_to_driver=False)
        workload = import_shipped(WORKLOADS[spec.workload].module).make(context)
        report("ready")
        begun_ms = 0.0
        last_ms = math.inf
        try:
            while begun_ms <= last_ms:
                begun_ms = clock_ms()
                workload.round(number)
                report("round", number, judged=dict(context.judged))
                number += 1
                if last_ms == math.inf and not commands.empty():
                    last_ms = commands.get()
        except WrongResultError as error:
            report("wrong", number, str(error), list(error.details), check=error.check)
        del workload
        from chaos.harness.driver_leaks import in_driver
        from ftray.chaos.leaks import waited

        report("left", details=waited(in_driver, HELD_S))
        while commands.get():
            pass
        ftray.shutdown()
        report("end")
    except BaseException as error:
        lines = traceback.format_exc().splitlines()
        report("error", number, f"{type(error).__name__}: {str(error).splitlines()[0] if str(error) else ''}", lines)
        traceback.print_exc()
        os._exit(1)
