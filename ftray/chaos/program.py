"""The process in which a workload runs, and how it and the engine talk.

Role: shell. `python -m ftray.chaos.program` is started by `Program`, with its `Orders`. It does rounds until it is told
to stop, and tells of each. Then it stays a driver that holds nothing, until it is told to leave: with its end the
cluster would clear away all that has leaked. What it prints goes to a file.

Rules: it ends when its stdin is closed, so it never outlives the engine. A round that went wrong is its last one.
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
from contextlib import AbstractContextManager, nullcontext, suppress
from importlib import import_module
from typing import Any, Literal

import msgspec

from ftray.chaos.record import RESULTS
from ftray.chaos.trace import clock_ms
from ftray.chaos.workloads import SCRIPT, WORKLOADS
from ftray.raylet.spec import run_hooks

HELD_S = 10.0
"""How long references and tasks may take to go after the last round."""
LINES = 30


class Orders(msgspec.Struct, frozen=True):
    """What it is to do."""

    workload: str
    driver: int
    seed: int
    trace: str
    folder: str
    heads: list[str]
    """Endpoints."""
    script: str = ""
    check: str = ""
    arguments: list[str] = []
    size_mb: int = 0
    """How much data a round is about, for workloads that ask."""
    hooks: list[tuple[str, str]] = []
    """As of `NodeSpec`."""


class Told(msgspec.Struct, frozen=True):
    """What it says, as a line of JSON."""

    kind: Literal["ready", "round", "wrong", "error", "left", "end"]
    """It has joined; a round is over, with the right result or a wrong one; it failed in another way; what it still
    held after the last round; it has left."""
    at_ms: float
    number: int = 0
    """Of the round."""
    text: str = ""
    details: list[str] = []
    check: str = RESULTS
    """Which one fails by it."""
    judged: dict[str, int] = {}
    """As of `Place`, since its beginning."""


class Program:
    """One that was started, within `place`. `environ` has it find the cluster."""

    def __init__(
        self, orders: Orders, environ: dict[str, str], log: str, place: AbstractContextManager[None] | None = None
    ) -> None:
        self.orders = orders
        self.log = log
        reader, writer = os.pipe()
        try:
            with open(log, "ab") as output, place or nullcontext():
                self.process = subprocess.Popen(
                    [sys.executable, "-m", "ftray.chaos.program", str(writer), msgspec.json.encode(orders).decode()],
                    stdin=subprocess.PIPE,
                    stdout=output,
                    stderr=output,
                    env={**os.environ, **environ},
                    pass_fds=[writer],
                    process_group=0,  # Ctrl-C is the engine's
                )
        except BaseException:
            os.close(reader)
            raise
        finally:
            os.close(writer)
        os.set_blocking(reader, False)
        self._reader = reader
        self._rest = b""
        self.ends_ms: list[float] = []
        """When it had joined, and when each round had ended well."""
        self.judged: dict[str, int] = {}
        """As of `Place`."""
        self.ready = False
        self.killed = False
        """By a fault: then it is no problem that it ended."""
        self.over = False
        """It has left, or is dead."""
        self.problem: Told | None = None
        """Why there are no more rounds."""
        self.left: list[str] | None = None
        """What it held after the last round; None as long as that is not known."""

    @property
    def rounds(self) -> int:
        """That have ended well."""
        return max(0, len(self.ends_ms) - 1)

    @property
    def rests(self) -> bool:
        """Whether it has done its last round."""
        return self.over or self.left is not None

    def hear(self) -> None:
        """Takes in what it has said since."""
        ended = self.process.poll() is not None
        while True:
            try:
                data = os.read(self._reader, 65536)
            except BlockingIOError:
                break
            if not data:
                break
            *lines, self._rest = (self._rest + data).split(b"\n")
            for line in lines:
                self._take(msgspec.json.decode(line, type=Told))
        if ended and not self.over:
            self.over = True
            if self.problem is None and self.process.returncode and not self.killed:
                how = f"its process ended with {self.process.returncode}"
                self.problem = Told("error", clock_ms(), self.rounds, how, self.last_words())

    def _take(self, told: Told) -> None:
        if told.kind == "ready":
            self.ready = True
            self.ends_ms.append(told.at_ms)
        elif told.kind == "round":
            self.ends_ms.append(told.at_ms)
            self.judged = told.judged
        elif told.kind in ("wrong", "error"):
            self.problem = told
        elif told.kind == "left":
            self.left = told.details
        else:
            self.over = True

    def last_words(self) -> list[str]:
        """The end of what it has printed."""
        with open(self.log, encoding="utf-8", errors="replace") as file:
            return file.read()[-8192:].splitlines()[-LINES:]

    def finish(self, after_ms: float) -> None:
        """Tells it to rest when it has done a round that began after that time."""
        self._say(after_ms)

    def leave(self, timeout_s: float) -> None:
        """Has one that rests end in order."""
        if self.rests:
            self._say(0)
            with suppress(subprocess.TimeoutExpired):
                self.process.wait(timeout_s)

    def _say(self, at_ms: float) -> None:
        assert self.process.stdin is not None
        try:
            self.process.stdin.write(b"%f\n" % at_ms)
            self.process.stdin.flush()
        except OSError:
            pass  # it has ended

    def close(self) -> None:
        """Ends it at once, if it still runs."""
        if self.process.poll() is None:
            self.process.kill()
        self.process.wait()
        assert self.process.stdin is not None
        try:
            self.process.stdin.close()
        except OSError:
            pass
        if self._reader >= 0:
            os.close(self._reader)
            self._reader = -1


# --- in the process ---------------------------------------------------------------------------------------------------


def main() -> None:
    """See the module."""
    out, orders = int(sys.argv[1]), msgspec.json.decode(sys.argv[2], type=Orders)
    os.set_inheritable(out, False)
    said: queue.SimpleQueue[float] = queue.SimpleQueue()

    def listen() -> None:
        for line in sys.stdin.buffer:
            said.put(float(line))
        os._exit(3)  # the engine is gone

    def tell(kind: Any, number: int = 0, text: str = "", details: list[str] | None = None, **more: Any) -> None:
        os.write(out, msgspec.json.encode(Told(kind, clock_ms(), number, text, details or [], **more)) + b"\n")

    threading.Thread(target=listen, name="chaos-orders", daemon=True).start()
    number = 0
    try:
        import ftray
        from ftray.chaos.workloads.base import Place, WrongError

        run_hooks(orders.hooks)
        rng = random.Random(f"{orders.seed} {orders.driver}")
        place = Place(orders.trace, orders.folder, rng, orders.driver, orders.heads, orders.size_mb)
        if orders.workload == SCRIPT:
            from ftray.chaos.workloads import script

            workload = script.make(place, orders.script, orders.check, orders.arguments, orders.hooks)
        else:
            ftray.init(log_to_driver=False)
            workload = import_module(WORKLOADS[orders.workload].module).make(place)
        tell("ready")
        begun_ms, last_ms = 0.0, math.inf
        try:
            while begun_ms <= last_ms:
                begun_ms = clock_ms()
                workload.round(number)
                tell("round", number, judged=dict(place.judged))
                number += 1
                if last_ms == math.inf and not said.empty():
                    last_ms = said.get()
        except WrongError as error:
            tell("wrong", number, str(error), list(error.details), check=error.check)
        del workload
        if ftray.is_initialized():
            from ftray.chaos.holding import held
            from ftray.chaos.leftovers import waited

            tell("left", details=waited(held, HELD_S))
            while said.get():
                pass
            ftray.shutdown()
        else:
            tell("left")
        tell("end")
    except BaseException as error:
        lines = traceback.format_exc().splitlines()
        tell("error", number, f"{type(error).__name__}: {str(error).splitlines()[0] if str(error) else ''}", lines)
        traceback.print_exc()
        os._exit(1)


if __name__ == "__main__":
    main()
