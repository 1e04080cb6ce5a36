"""Virtual clocks, randomness and process ids for user code.

Role: part of the simulated kernel. Each reading of a clock takes a microsecond, so that a measured duration is never
zero. A loop that only reads the clock gets ever larger steps, and lets other threads run.
"""

from __future__ import annotations

import ctypes
import datetime
import errno
import gc
import os
import random
import signal
import tempfile
import time
import uuid
from collections.abc import Callable
from typing import Any

from ftray.base import system
from ftray.sim.kernel.descriptors import os_error
from ftray.sim.kernel.processes import Machine, Process
from ftray.sim.kernel.scheduler import Scheduler, running, sleep
from ftray.sim.user.inside import stand_ins

READINGS_PER_TURN = 1_000
STEP_MS = ((100_000, 1.0), (READINGS_PER_TURN, 0.01), (0, 0.001))
"""How long a reading of the clock takes, by the number of readings since the last wait."""
PIDS_PER_MACHINE = 10_000
PID_OFFSET = 10_000_000
"""Puts what `os.getpid` returns above Linux's limit, so that native code never takes it for a real process."""


class Clocks:
    """The virtual clocks that the program reads. `stopped` is set while a debugger has the terminal."""

    def __init__(self, scheduler: Scheduler) -> None:
        self.stopped = False
        self._scheduler = scheduler
        self._sim = scheduler.sim
        self._readings = 0
        self._turn = -1

    def _tick(self) -> None:
        sim = self._sim
        if self.stopped or running.thread is self._scheduler.idle:
            return
        self._readings = self._readings + 1 if sim.steps == self._turn else 1
        sim.now_ms += next(step_ms for count, step_ms in STEP_MS if self._readings > count)
        if self._readings % READINGS_PER_TURN == 0:
            readings = self._readings
            sleep(0.0)
            self._readings = readings
        self._turn = sim.steps

    def wall(self) -> float:
        self._tick()
        return system.wall_time()

    def monotonic(self) -> float:
        self._tick()
        return system.monotonic()

    def cpu(self) -> float:
        self._tick()
        return self._sim.now_ms / 1000.0

    def install(self) -> None:
        def by_id(clock: int) -> float:
            return self.wall() if clock == time.CLOCK_REALTIME else self.monotonic()

        clocks: dict[str, Callable[..., float]] = {
            "time": self.wall,
            "monotonic": self.monotonic,
            "perf_counter": self.monotonic,
            "process_time": self.cpu,
            "thread_time": self.cpu,
            "clock_gettime": by_id,
        }
        stand_ins.point("time", **clocks, **{f"{name}_ns": _in_nanoseconds(each) for name, each in clocks.items()})
        stand_ins.point("time", **{name: self._with_now(f"time.{name}") for name in ("localtime", "gmtime", "ctime")})
        strftime = stand_ins.real("time.strftime")
        asctime = stand_ins.real("time.asctime")
        stand_ins.point(
            "time",
            strftime=lambda form, *when: strftime(form, *(when or [time.localtime()])),
            asctime=lambda *when: asctime(*(when or [time.localtime()])),
        )

        def now(cls: Any, tz: Any = None) -> Any:
            return cls.fromtimestamp(self.wall(), tz)

        def utcnow(cls: Any) -> Any:
            return now(cls, datetime.UTC).replace(tzinfo=None)

        def today(cls: Any) -> Any:
            return cls.fromtimestamp(self.wall())

        _set_class_methods(datetime.datetime, now, utcnow)
        _set_class_methods(datetime.date, today)

    def _with_now(self, name: str) -> Callable[..., Any]:
        function = stand_ins.real(name)
        return lambda seconds=None: function(self.wall() if seconds is None else seconds)


def _in_nanoseconds(clock: Callable[..., float]) -> Callable[..., int]:
    return lambda *args: round(clock(*args) * 1e6) * 1000


def _set_class_methods(kind: type, *functions: Callable[..., Any]) -> None:
    """Changes a built-in class in place. A subclass would break `isinstance`, `repr` and extension modules."""
    (attributes,) = gc.get_referents(vars(kind))
    for function in functions:
        function.__module__ = kind.__module__
        function.__qualname__ = f"{kind.__name__}.{function.__name__}"
        attributes[function.__name__] = classmethod(function)
    ctypes.pythonapi.PyType_Modified(ctypes.py_object(kind))


def install_randomness(urandom: Callable[[int], bytes]) -> None:
    """`secrets`, `uuid` and numpy's unseeded generators build on these."""
    stand_ins.point("os", urandom=urandom, getrandom=lambda size, flags=0: urandom(size))
    stand_ins.point("uuid", uuid4=stand_ins.real("uuid.uuid4"))
    seed_with = random.Random.seed

    def seed(self: random.Random, a: Any = None, version: int = 2) -> None:
        seed_with(self, int.from_bytes(urandom(16)) if a is None else a, version)

    random.Random.seed = seed  # type: ignore[method-assign]
    random.seed = random._inst.seed
    vars(uuid).update(_generate_time_safe=None, _node=int.from_bytes(urandom(6)), _last_timestamp=None)
    vars(tempfile).update(_name_sequence=None, tempdir=None)


def install_processes(machines: list[Machine], on_exit: Callable[[Process], None]) -> None:
    """`os.kill` reaches all machines, because most programs are written for one."""

    def find(pid: int) -> Process:
        for machine in machines:
            if (found := machine.processes.get(pid % PID_OFFSET)) is not None:
                return found
        raise os_error(errno.ESRCH)

    def kill(pid: int, signum: int) -> None:
        find(pid).send_signal(signum)
        sleep(0.0)  # A process that signals itself handles the signal now.

    def exit_now(code: int) -> None:
        thread = running.thread
        if thread is thread.scheduler.idle:
            stand_ins.real("os._exit")(code)
        on_exit(thread.process)
        thread.process.terminate(code & 0xFF)

    def write(fd: int, data: Any) -> int:
        written: int = (system.write if fd in (1, 2) else stand_ins.real("os.write"))(fd, data)
        return written

    def register(function: Callable[..., object], /, *args: Any, **kwargs: Any) -> Any:
        system.at_exit((lambda: function(*args, **kwargs)) if args or kwargs else function)
        return function

    stand_ins.point(
        "os",
        getpid=lambda: system.getpid() + PID_OFFSET,
        getppid=lambda: system.getppid() + PID_OFFSET,
        kill=kill,
        killpg=lambda group, signum: system.killpg(group % PID_OFFSET, signum),
        _exit=exit_now,
        abort=lambda: running.thread.process.terminate(-signal.SIGABRT),
        write=write,
    )
    stand_ins.point("atexit", register=register, unregister=system.cancel_at_exit)
    os.register_at_fork = system.register_at_fork
