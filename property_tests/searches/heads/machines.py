"""Runs production reactors on the simulated kernel, each as the only process of a machine.

Role: shell around `ftray/sim/kernel`. Sockets, handshakes, timers, syncs and the ends of processes are those of a
simulated cluster.

Heads and their clients reach the system only through `ftray.base.system`, so a `Kernel` replaces no library, and gives
the interpreter back when its `with` block ends. Shrinking and tests can therefore run and inspect many worlds in one
process. For the same reason the thread of an ended process is unwound, or it would keep all its objects alive.

Rule: an exception from a handler or a timer is a finding.
"""

from __future__ import annotations

import logging
import math
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import ExitStack, nullcontext
from functools import partial
from signal import SIGKILL
from typing import Any, Self
from unittest.mock import patch

from greenlet import GreenletExit
from msgspec.structs import replace

from ftray.base import system
from ftray.base.config import Config
from ftray.base.wire.reactor import Link, Reactor
from ftray.sim.kernel import syscalls
from ftray.sim.kernel.descriptors import EventCounter
from ftray.sim.kernel.engine import LogHandler, Simulation
from ftray.sim.kernel.processes import Machine, Process
from ftray.sim.kernel.scheduler import Scheduler, running
from property_tests.searches.disk import CrashError, Disk, SimFiles
from property_tests.searches.heads.network import FaultyNetwork

CLUSTER = b"C" * 16
TOKEN = b"\x5e" * 32
PORT = 6380


class Kernel(Simulation):
    """A simulation with a kernel and its machines. It runs only inside its `with` block, in which `ftray.base.system`
    is simulated, the production log goes to the event log, and the module constants in `constants` have other values.
    """

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self.scheduler = Scheduler(self, preemption=0.0)
        self.network = FaultyNetwork(self)
        self.machines: list[ReactorMachine] = []
        self.constants: Mapping[tuple[Any, str], float] = {}
        self._undo: ExitStack | None = None

    def __enter__(self) -> Self:
        self._undo = undo = ExitStack()
        undo.callback(system.override, system.override(syscalls.boot(self.scheduler, self.network)))
        self.network.machines[""].clock_offset_ms = 0.0
        for (module, name), value in self.constants.items():
            undo.enter_context(patch.object(module, name, value))
        logger = logging.getLogger("ftray")
        undo.enter_context(patch.multiple(logger, handlers=[LogHandler(self._on_log)], propagate=False))
        undo.callback(logger.setLevel, logger.level)
        logger.setLevel(logging.WARNING)
        return self

    def __exit__(self, *exc_info: object) -> None:
        assert self._undo is not None
        with self._undo:
            self._undo = None
            for thread in list(self.scheduler.threads):
                thread.process.alive = False
                thread.greenlet.throw()

    def run(self, until_ms: float, done: Callable[[], bool] | None = None) -> bool:
        assert self._undo is not None, "outside its `with` block, the kernel's processes would use real sockets"
        try:
            return super().run(until_ms, done)
        finally:
            self.scheduler.load(self.scheduler.idle.process)

    @property
    def errors(self) -> list[str]:
        """The unexpected exceptions of all processes so far."""
        return [f"{machine.name}: {error}" for machine in self.machines for error in machine.errors]

    def _on_log(self, record: logging.LogRecord) -> None:
        text = record.getMessage()
        if record.exc_info and record.exc_info[1] is not None:
            text += f" ({record.exc_info[1]!r})"
        self.note(f"    log: {record.levelname.lower()}: {text[:300]}")


class _CheckedReactor(Reactor):
    def drop(self, link: Link, reason: str, error: Exception | None = None) -> None:
        """All peers are correct, so a message that cannot be decoded is a finding too."""
        if reason.startswith("undecodable"):
            self.handler_errors.append(reason)
        super().drop(link, reason, error)


class ReactorMachine(Machine):
    """A machine whose one process drives a reactor. Subclasses set the process up in `boot`."""

    disk: Disk

    def __init__(self, sim: Kernel, name: str, config: Config) -> None:
        self.sim = sim
        self.clock_rate = 1.0
        number = len(sim.machines)
        # The range is reserved for benchmarks. No packet ever leaves the simulator.
        super().__init__(sim.scheduler, sim.network, name, f"198.18.{number // 250}.{number % 250 + 1}", Disk)
        self.clock_offset_ms = 0.0  # Tests call into several machines with one clock.
        self.on_exit = lambda process: sim.network.update()  # It forgets closed connections.
        self.endpoint = f"tcp:{self.address}:{PORT}"
        self.config = config
        self.process: Process | None = None
        self.reactor: Reactor | None = None
        """The process's reactor, from the end of `boot` until the process ends."""
        self.life = 0
        """A number that changes whenever a process starts or ends."""
        self.errors: list[str] = []
        """Unexpected exceptions."""
        self._calls: deque[Callable[[], object]] = deque()
        self._wakeup = EventCounter()
        self._files: SimFiles | None = None
        sim.machines.append(self)

    # --- for subclasses -----------------------------------------------------------------------------------------------

    def boot(self, reactor: Reactor) -> None:
        """Sets the process up. Exceptions go to `on_failure`."""
        raise NotImplementedError

    def after_poll(self) -> None:
        """Called whenever the process has handled events."""

    def on_failure(self, error: Exception) -> None:
        """Handles an exception that ends the process; by default it is a finding."""
        self.errors.append(f"{type(error).__name__}: {error}")

    def open_files(self) -> SimFiles:
        """Returns the running process's view of the disk, for its journal."""
        self._files = self.disk.view(lambda ms: system.sleep(ms / 1000.0), lambda: self.sim.now_ms)
        return self._files

    # --- the process --------------------------------------------------------------------------------------------------

    @property
    def running(self) -> bool:
        """Whether a process has been started and has not ended. It may not have booted yet."""
        return self.process is not None

    @property
    def booted(self) -> bool:
        return self.reactor is not None

    @property
    def frozen(self) -> bool:
        return self.process is not None and self.process.stops > 0

    def start(self) -> None:
        assert self.process is None
        self.life += 1
        if not self.powered:
            self.power_on()
        self.sim.note(f"{self.name} starts")
        self._calls.clear()
        self._wakeup = EventCounter()
        self.process = self.spawn(self.name, self._main)

    def crash(self, power: bool = False, why: str = "killed") -> None:
        """Ends the process, and with `power` the machine. May not return if that process calls it."""
        process, self.process = self.process, None
        if self._files is not None:
            self._files.dead = True
        reactor, self.reactor = self.reactor, None
        if power:
            self.power_off()
        if process is not None:
            self.sim.note(f"{self.name} ends: {'power lost' if power else why}")
            self.life += 1
            self.sim.later(0.0, partial(self._unwind, process, reactor))
            process.terminate(-SIGKILL)

    def _unwind(self, process: Process, reactor: Reactor | None) -> None:
        self.scheduler.threads.remove(process.main_thread)
        process.main_thread.greenlet.throw()
        if reactor is not None:
            vars(reactor).clear()  # The Raft library keeps the clock of the head that it has served last.

    def freeze(self) -> None:
        if self.process is not None and not self.frozen:
            self.sim.note(f"{self.name} freezes")
            self.process.freeze()

    def thaw(self) -> None:
        if self.process is not None and self.frozen:
            self.sim.note(f"{self.name} thaws")
            self.process.thaw()

    def handle(self, call: Callable[[], object]) -> None:
        """Makes the running process call a function, as soon as it is free."""
        self._calls.append(call)
        self._wakeup.add(1)

    def _main(self) -> None:
        try:
            self._serve()
        except GreenletExit:
            pass
        except CrashError as error:
            self.crash(power=error.power)
        except Exception as error:
            self.on_failure(error)
            self.crash(why=f"{type(error).__name__}: {error}")

    def _serve(self) -> None:
        while len(self.processes) > 1:  # The previous process still has the port.
            system.sleep(0.001)
        # TLS would draw randomness that no seed controls.
        reactor = _CheckedReactor(replace(self.config, encrypt_links=0), TOKEN, CLUSTER, nullcontext(), self.name)
        reactor.handler_errors = self.errors
        reactor.watch(running.thread.process.install(self._wakeup), self._on_wakeup)
        self.boot(reactor)
        self.reactor = reactor
        while True:
            while self._calls:
                self._calls.popleft()()
            reactor.run_timers()
            self.after_poll()
            timeout_s = reactor.next_timer_s() / self.clock_rate
            reactor.handle(reactor.poll_events(0 if self._calls else -1 if timeout_s == math.inf else timeout_s))

    def _on_wakeup(self) -> None:
        self._wakeup.take()

    # --- the clock ----------------------------------------------------------------------------------------------------

    @property
    def clock_offset_ms(self) -> float:
        """How far this machine's clock is ahead of virtual time now."""
        return self._offset_ms + (self.sim.now_ms - self._offset_at_ms) * (self.clock_rate - 1.0)

    @clock_offset_ms.setter
    def clock_offset_ms(self, offset_ms: float) -> None:
        self._offset_ms = offset_ms
        self._offset_at_ms = self.sim.now_ms

    def jump_clock(self, jump_ms: float) -> None:
        """Moves the clock between two polls. Set back during a timer's sync, it would make all new timers due."""
        self.handle(lambda: setattr(self, "clock_offset_ms", self.clock_offset_ms + jump_ms))

    def set_clock_rate(self, rate: float) -> None:
        self.clock_offset_ms = self.clock_offset_ms  # The new rate counts from now.
        self.clock_rate = rate
        self._wakeup.add(1)  # Its timers are due at other times.
