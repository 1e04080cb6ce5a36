"""Simulated machines, each with one ftray process: crashes, freezes, slow disks, clocks.

Role: shell. `SimReactor` implements the part of `ftray.base.wire.reactor.Reactor` that shells use, so they run
unchanged.

Rules
- Pending events form one batch: the events run, then zero-delay timers, then `after_batch`, and only then are messages
  sent. A process that dies in a batch sends none of them.
- A sync blocks its process: events that arrive meanwhile wait for the next batch.
- A frozen process does nothing; its messages and due timers wait until it is thawed.
- An exception from a handler closes its link, as in the real reactor, and is a finding.

Rejected: real reactors on the simulated kernel (`kernel/`), as in the other searches. They would be fast enough: a seed
without faults takes 1.0 to 1.9 times the CPU time there. But the kernel lacks faults that this search and its schedule
files have: clocks that run at another rate, lost packets, a slow direction between two machines, connections that are
reset, and a crash inside a sync. It also needs a forked process for each run, whereas shrinking and the tests of heads
run and inspect many worlds in one process.
"""

from __future__ import annotations

import random
import threading
from collections.abc import Callable, Iterable
from typing import Any

from ftray.base.config import Config
from ftray.base.wire.reactor import Timer
from ftray.sim.kernel.disk import CrashError
from ftray.sim.kernel.engine import Simulation
from property_tests.searches.heads.network import Network, SimLink


class SimReactor:
    """The links and timers of one run of a process."""

    def __init__(self, process: Process, config: Config) -> None:
        self.process = process
        self.config = config
        self.name = process.name
        self.lock = threading.RLock()
        self.links: dict[int, SimLink] = {}
        self.handler_errors: list[str] = []
        self.accept: Callable[[Any], Any] | None = None
        self.outbox: list[tuple[SimLink, bytes | None, bytes]] = []
        self.soon: list[Timer] = []
        self.closed = False
        self._rng: random.Random = process.sim.stream(f"{process.name} {process.life}")

    def now_ms(self) -> float:
        return self.process.clock_ms()

    def call_later(self, delay_ms: float, fn: Callable[[], None]) -> Timer:
        timer = Timer(fn)
        if delay_ms <= 0 and self.process.in_batch:
            self.soon.append(timer)
        else:
            self.process.timer(delay_ms, timer)
        return timer

    def draw(self, count: int) -> bytes:
        return self._rng.randbytes(count)

    def listen(self, endpoint: str, accept_handler: Callable[[Any], Any], backlog: int = 1024) -> str:
        self.accept = accept_handler
        return endpoint

    def connect(self, endpoint: str, role: int, handler: Any, on_open: Callable[[Any], None] | None = None) -> SimLink:
        network = self.process.network
        link = network.new_link(self.process, endpoint, role)
        link.handler = handler
        link.on_open = on_open
        network.dial(link)
        return link

    def drop(self, link: SimLink, reason: str) -> None:
        if not link.closed:
            link.drop(reason)
            self.process.network.transmit(link, None, b"", 0.0)

    def run_soon(self) -> None:
        while self.soon:
            timers, self.soon = self.soon, []
            for timer in timers:
                self.fire(timer)

    def fire(self, timer: Timer) -> None:
        """Runs a timer's function. An exception is recorded as a finding and affects nothing else."""
        fn = timer.fn
        if fn is None:
            return
        timer.cancel()
        try:
            fn()
        except Exception as error:
            self.internal_error("a timer", error)

    def internal_error(self, what: str, error: Exception, source: object = None, alone: bool = False) -> None:
        self.handler_errors.append(repr(error))


class Process:
    """A machine. Subclasses start their process in `boot`, and get `after_batch` after each batch."""

    def __init__(self, sim: Simulation, network: Network, name: str) -> None:
        self.sim = sim
        self.network = network
        self.name = name
        self.reactor: SimReactor | None = None
        """The process's reactor; None while the process is not running."""
        self.life = 0
        self.in_batch = False
        self.frozen = False
        self.power_lost = False
        """The machine is off, so it does not even refuse connections."""
        self._timers: set[Timer] = set()
        """The current process's pending timers."""
        self.half_open: list[SimLink] = []
        """The peers' ends of connections broken by a power loss."""
        self.spent_ms = 0.0
        """The time that the current batch has waited for the disk."""
        self.waiting: list[Callable[[], None]] = []
        self.errors: list[str] = []
        """Unexpected exceptions."""
        self._busy_until_ms = 0.0
        self._clock_base = (0.0, 0.0)
        self.clock_rate = 1.0
        network.machines[name] = self

    # --- for subclasses -----------------------------------------------------------------------------------------------

    def boot(self, reactor: SimReactor) -> None:
        """Starts the process. Exceptions go to `on_failure`."""
        raise NotImplementedError

    def after_batch(self) -> None:
        """Called after a batch's events, before its messages are sent."""

    def on_failure(self, error: BaseException) -> None:
        """Handles an exception; by default it is a finding."""
        self.errors.append(f"{self.name}: {type(error).__name__}: {error}")

    # --- life ---------------------------------------------------------------------------------------------------------

    @property
    def running(self) -> bool:
        return self.reactor is not None

    def start(self, config: Config) -> None:
        assert self.reactor is None
        self.life += 1
        self.power_lost = False
        self.frozen = False
        self.waiting = []
        self._busy_until_ms = 0.0
        self.reactor = reactor = SimReactor(self, config)
        self.network.back(self)
        self.sim.note(f"{self.name} starts")
        self._batch(reactor, [lambda: self.boot(reactor)])

    def crash(self, power: bool = False, why: str = "killed") -> None:
        """The process ends, or with `power` the machine."""
        reactor = self.reactor
        if power:
            self.power_lost = True
        if reactor is None:
            return
        self.sim.note(f"{self.name} ends: {'power lost' if power else why}")
        self.reactor = None
        reactor.closed = True
        self.errors += [f"{self.name}: {error}" for error in reactor.handler_errors]
        self.life += 1
        self.frozen = False
        self.waiting = []
        links = list(reactor.links.values())
        for link in links:
            link.closed = True
            link.handler = link.on_open = link.on_drained = link.peer = link.tag = None
        # Free its memory: neither the peers' link ends nor the clock may keep the dead process's objects.
        reactor.accept = None
        while self._timers:
            self._timers.pop().cancel()
        reactor.links.clear()
        reactor.outbox.clear()
        self.network.gone(links, silently=power)

    def freeze(self) -> None:
        if self.reactor is not None and not self.frozen:
            self.sim.note(f"{self.name} freezes")
            self.frozen = True

    def thaw(self) -> None:
        if self.frozen:
            self.sim.note(f"{self.name} thaws")
            self.frozen = False
            self._drain()

    # --- time ---------------------------------------------------------------------------------------------------------

    def clock_ms(self) -> float:
        """The process's local clock."""
        sim_ms, local_ms = self._clock_base
        return local_ms + (self.sim.now_ms + self.spent_ms - sim_ms) * self.clock_rate

    def set_clock(self, jump_ms: float = 0.0, rate: float | None = None) -> None:
        self._clock_base = (self.sim.now_ms, self.clock_ms() + jump_ms)
        if rate is not None:
            self.clock_rate = rate

    def spend(self, ms: float) -> None:
        self.spent_ms += ms

    def timer(self, delay_ms: float, timer: Timer) -> None:
        """Runs the timer in a batch, unless the process ends first."""
        life = self.life
        self._timers.add(timer)

        def due() -> None:
            self._timers.discard(timer)
            if self.life == life and timer.fn is not None:
                self.handle(lambda: None if self.reactor is None else self.reactor.fire(timer))

        self.sim.later(max(0.0, delay_ms) / self.clock_rate, due)

    # --- batches ------------------------------------------------------------------------------------------------------

    def handle(self, fn: Callable[[], None]) -> None:
        """Runs an event now, or when the process is free."""
        if self.frozen or self.in_batch or self.sim.now_ms < self._busy_until_ms:
            self.waiting.append(fn)
        elif self.reactor is not None:
            self._batch(self.reactor, [fn])

    def _drain(self) -> None:
        if self.waiting and not self.frozen and self.reactor is not None:
            if self.sim.now_ms < self._busy_until_ms:
                return
            waiting, self.waiting = self.waiting, []
            self._batch(self.reactor, waiting)

    def _batch(self, reactor: SimReactor, events: list[Callable[[], None]]) -> None:
        self.in_batch = True
        self.spent_ms = 0.0
        try:
            for event in events:
                event()
            reactor.run_soon()
            self.after_batch()
            reactor.run_soon()
        except CrashError as error:
            self.in_batch = False
            self.spent_ms = 0.0
            self.crash(power=error.power)
            return
        except Exception as error:
            self.in_batch = False
            self.spent_ms = 0.0
            self.on_failure(error)
            self.crash(why=f"{type(error).__name__}: {error}")
            return
        finally:
            self.in_batch = False
        spent_ms, self.spent_ms = self.spent_ms, 0.0
        outbox, reactor.outbox = reactor.outbox, []
        if self.reactor is not reactor:
            return
        for link, header, payload in outbox:
            self.network.transmit(link, header, payload, spent_ms)
        if spent_ms:
            self._busy_until_ms = self.sim.now_ms + spent_ms
        if spent_ms or self.waiting:
            life = self.life
            self.sim.later(spent_ms, lambda: self._drain() if self.life == life else None)


def errors_of(processes: Iterable[Process]) -> list[str]:
    """The unexpected exceptions of these processes, in earlier lives and in the present one."""
    found = []
    for process in processes:
        found += process.errors
        if process.reactor is not None:
            found += [f"{process.name}: {error}" for error in process.reactor.handler_errors]
    return found
