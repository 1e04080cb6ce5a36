"""One run of a user's program: takes over the interpreter, runs the driver under the faults, and reports.

Role: shell, in a forked process.

A run is a *hang* if nothing happens and nothing is due, if it takes far more steps than the undisturbed runs did, or if
it uses up its CPU time. Only the last depends on the machine.
"""

from __future__ import annotations

import functools
import gc
import hashlib
import itertools
import logging
import math
import os
import re
import resource
import signal
import sys
import traceback
from collections.abc import Callable
from types import FrameType
from typing import Any

import msgspec

from ftray.chaos import compared_files
from ftray.chaos.evidence.observing import observe
from ftray.chaos.evidence.own_code import is_users
from ftray.chaos.evidence.recorder import Recorder
from ftray.chaos.evidence.repeats import RepeatRecorder
from ftray.chaos.evidence.restarting import continue_job
from ftray.chaos.record import INTERNAL_ERROR
from ftray.chaos.verdicts.facts import Fact, settled
from ftray.chaos.verdicts.observation import Content, Observation, content_of, log_of
from ftray.chaos.verdicts.repeats import RepeatComparer
from ftray.exceptions import FtrayError
from ftray.raylet.session import checkpoint_copies
from ftray.sim.cluster.injector import Injector
from ftray.sim.cluster.nodes import SimCluster
from ftray.sim.kernel.descriptors import NullDevice
from ftray.sim.kernel.engine import LogHandler, Simulation
from ftray.sim.kernel.processes import Machine, Process
from ftray.sim.kernel.scheduler import KernelThread, running, sleep
from ftray.sim.user.inside import debugger, refusals, stand_ins, threads, virtual, waiting
from ftray.sim.user.inside.checkpoints import CheckpointDirectories
from ftray.sim.user.inside.driver import Driver
from ftray.sim.user.inside.files import Files
from ftray.sim.user.inside.folder import Folder
from ftray.sim.user.inside.modules import Imports, adopt
from ftray.sim.user.inside.process_state import ProcessStates
from ftray.sim.user.inside.session import Sessions
from ftray.sim.user.inside.triggers import FaultTriggers
from ftray.sim.user.records import Order, Outcome

LATENCIES_MS = (0.1, 0.3, 1.0)
TURN_MS = 120.0
"""How long the cluster runs between two jumps of the clock: a heartbeat and its reply."""
QUIET_MS = 300.0
HANG_MS = 600_000.0
"""How long a program that waits for no deadline may make no call before it counts as hung."""
POLLING_HANG_MS = 400 * 86_400_000.0
"""How long a program that waits for a deadline may make no call before it counts as hung."""
COLLECT_EVERY_STEPS = 20_000
BLOCKED_S = 5.0
RESTART_S = 1.0
"""The time between a driver's death and its next start."""
TAIL_BYTES = 64 << 10
LOG_LINES = 200
ADDRESS = re.compile(r"(?<= at )0x[0-9a-f]{6,}")


class _Output(NullDevice):
    """The driver's standard output or error, with what it forwards from workers."""

    def __init__(self, transcript: bytearray) -> None:
        super().__init__()
        self.data = bytearray()
        self._transcript = transcript

    def write(self, data: bytes) -> int:
        self.data += data
        self._transcript += data
        if len(self._transcript) > 2 * TAIL_BYTES:
            del self._transcript[:-TAIL_BYTES]
        return len(data)


class Run:
    """One simulated run of a user's program. `root` is an empty folder."""

    def __init__(self, order: Order, root: str) -> None:
        self._order = order
        self._root = root
        self._outcome = Outcome()
        self._hang: list[str] = []
        self._over = False
        self._transcript = bytearray()
        self._shown = 0
        self._exits: set[Process] = set()
        program = order.program
        self._terminal: list[Any] = [open(os.dup(fd), mode, 1, "utf-8", "replace") for fd, mode in enumerate("rw")]
        with open(os.devnull, "r+b") as null:
            for fd in range(3):
                os.dup2(null.fileno(), fd)
        self._folder = folder = Folder(program.folder, f"{root}/work", (*program.compare, *order.left_out))
        self._written = compared_files.Written(folder.path)
        self._alias = f"/proc/self/fd/{os.open(root, os.O_PATH)}"
        """A name of `root` that is the same in every run."""
        os.mkdir(f"{root}/tmp")
        os.environ.update(TMPDIR=f"{self._alias}/tmp", PWD=folder.path, FTRAY_SIM="1")
        for name in ("FTRAY_JOB", "FTRAY_TLS_DIR", "FTRAY_PROGRESS", checkpoint_copies.VARIABLE):
            os.environ.pop(name, None)
        sys.dont_write_bytecode = True
        self._watch_real_time()

        self._sim = sim = Simulation(order.seed)
        latency_ms = sim.stream("layout").choice(LATENCIES_MS)
        self._cluster = cluster = SimCluster(sim, latency_ms=latency_ms, socket_bytes=4 << 20)
        self._scheduler = scheduler = cluster.scheduler
        scheduler.on_exception = self._on_exception
        cluster.on_machine = self._on_machine
        self._on_machine(cluster.home.machine)
        self._injector = Injector(cluster)
        logger = logging.getLogger("ftray")
        logger.handlers = [LogHandler(self._on_log)]
        logger.propagate = False
        logger.setLevel(logging.WARNING)

        adopt(program)
        self._imports = Imports(program.sources)
        self._states = ProcessStates(scheduler, self._imports, folder.path)
        self._clocks = virtual.Clocks(scheduler)
        stand_ins.adopt_replacements()
        self._clocks.install()
        virtual.install_randomness(self._urandom)
        virtual.install_processes(cluster.machines, self._exits.add)
        threads.install()
        self._triggers = FaultTriggers(cluster, self._injector, order.faults, self._states.enter, self._restart_driver)
        self._calls = self._triggers.calls
        self._facts: list[Fact] = []
        # The variables of the undisturbed runs count for all runs.
        recorder = Recorder(
            self._facts.append,
            self._calls.callee,
            self._guarded,
            compares_variables=not order.faults,
            name_of=lambda task: task.function.own_name,
        )
        recorder.install()
        self._comparer = RepeatComparer()
        observe(RepeatRecorder(self._comparer.add, self._calls.callee, self._triggers.is_aimed_at), self._guarded)
        observe(self._calls, self._guarded)
        recorder.watch_sleeps()
        self._checkpoints = CheckpointDirectories(
            cluster.home.machine, folder, dict(order.downloads), lambda name: recorder.add("checkpoints", name)
        )
        self._sessions = Sessions(cluster, self._injector, order, self._refuse, self._checkpoints.simulated)
        on_write = self._guarded(self._calls.on_write)
        on_change = self._guarded(functools.partial(self._on_file_changed, recorder))
        self._files = Files(folder, (root, self._alias), on_write, on_change)
        refusals.install(self._refuse)
        self._debugger = (
            debugger.Debugger(self._terminal[0], self._terminal[1], self._on_pause, self._quit) if order.debug else None
        )
        debugger.install(self._debugger)

        self._killed_streams: tuple[Content | None, Content | None] = None, None
        """The output and the log of the first driver, if it was restarted."""
        continue_job(())
        self._start_driver(self._drive)

    def _start_driver(self, main: Callable[[], None]) -> None:
        program = self._order.program
        self._driver = Driver(program)
        self._process = process = self._cluster.home.machine.spawn("driver", main)
        self._stdout = _Output(self._transcript)
        self._stderr = _Output(self._transcript)
        process.install(self._stdout, 1)
        process.install(self._stderr, 2)
        process.import_path = list(program.import_path)
        process.cwd = f"{self._alias}/work"

    def _on_file_changed(self, recorder: Recorder, path: str, appends: bool) -> None:
        if path not in self._checkpoints.stand_ins:
            recorder.changes(path, appends)

    def _urandom(self, size: int) -> bytes:
        """What is typed in a debugger must not change the program's numbers."""
        drawn: bytes = (stand_ins.real("os.urandom") if self._clocks.stopped else self._states.urandom)(size)
        return drawn

    def _guarded(self, function: Callable[..., object]) -> Callable[..., None]:
        """An exception of a hook ends the run. It would look like the program's, which may even catch it."""

        @functools.wraps(function)
        def wrapped(*args: Any, **kwargs: Any) -> None:
            try:
                function(*args, **kwargs)
            except Exception as error:
                frames = traceback.walk_tb(error.__traceback__)
                if isinstance(error, FtrayError) or any(is_users(each.f_code.co_filename) for each, _ in frames):
                    raise  # from a signal handler, while the hook waited
                self._refuse(f"{INTERNAL_ERROR}\n{traceback.format_exc()}")

        return wrapped

    def _drive(self) -> None:
        self._states.enter(self._process, "driver")  # It draws the same numbers with and without faults.
        self._driver.main()

    def _restart_driver(self) -> Process | None:
        killed = self._process
        if killed not in dict(self._cluster.cores()):
            return None
        killed.send_signal(signal.SIGKILL)
        self._killed_streams = self._streams()
        self._transcript += b"[ftray: the driver was killed, and starts again]\n"
        self._sessions.on_driver_restarted()
        continue_job(self._facts)
        self._start_driver(self._drive_again)
        return killed

    def _drive_again(self) -> None:
        sleep(RESTART_S)
        self._states.enter(self._process, "restarted driver")
        self._driver.main()

    # --- the main loop ------------------------------------------------------------------------------------------------

    def run(self) -> Outcome:
        sim = self._sim
        steps_max = self._order.steps_max or math.inf
        if self._debugger is not None:
            self._debugger.watch(self._order.breakpoints)
        collected_steps = 0
        collected_ms = 0.0
        while not sim.run(sim.now_ms + TURN_MS, self._has_ended):
            self._files.release_locks_of_the_dead()  # A loss of power reports no exit.
            quiet_ms = sim.now_ms - self._calls.changed_ms
            # Cycles may hold references, and so actors and their resources.
            if sim.steps > collected_steps + COLLECT_EVERY_STEPS or (
                quiet_ms > QUIET_MS and collected_ms < self._calls.changed_ms
            ):
                collected_steps = sim.steps
                collected_ms = sim.now_ms
                gc.collect()
            if sim.steps > steps_max:
                self._report_hang("it ran far longer than without faults")
            elif quiet_ms > QUIET_MS and not self._injector.active and sim.now_ms > self._triggers.recovered_ms:
                self._skip(min(quiet_ms, sim.now_ms - self._triggers.last_ms))
            if self._over:
                break
        sys.settrace(None)
        for timer in (signal.ITIMER_PROF, signal.ITIMER_REAL):
            stand_ins.real("signal.setitimer")(timer, 0)
        return self._finish()

    def _has_ended(self) -> bool:
        return self._over or self._process.status is not None

    def _skip(self, quiet_ms: float) -> None:
        sim = self._sim
        deadlines_ms = waiting.deadlines_ms(self._cluster, self._calls, self._process) + self._triggers.thaws_ms()
        target_ms = min([sim.now_ms + quiet_ms, *(each - TURN_MS / 2 for each in deadlines_ms)])
        if quiet_ms > (POLLING_HANG_MS if deadlines_ms else HANG_MS):
            self._report_hang("")
        elif target_ms > sim.now_ms + TURN_MS:
            sim.now_ms = target_ms

    def _report_hang(self, why: str) -> None:
        self._hang = waiting.describe_hang(self._cluster, self._calls, self._process)
        if why:
            self._hang[0] += f" ({why})"
        self._over = True

    def _stop(self) -> None:
        """Ends the run. Does not return in a simulated thread."""
        self._over = True
        if running.thread is not self._scheduler.idle:
            self._scheduler.hub.switch()

    def _refuse(self, why: str) -> None:
        self._outcome.refusal = self._outcome.refusal or why
        self._stop()

    def _quit(self) -> None:
        self._outcome.quit = True
        self._stop()

    # --- real time ----------------------------------------------------------------------------------------------------

    def _watch_real_time(self) -> None:
        limit_s = self._order.cpu_limit_s
        self._cpu_s = 0.0
        self._blocked = 0
        self._checked_steps = -1
        self._checks_left = 1
        signal.signal(signal.SIGPROF, self._on_cpu_limit)
        signal.signal(signal.SIGALRM, self._on_alarm)
        signal.setitimer(signal.ITIMER_PROF, limit_s, 0.2)
        signal.setitimer(signal.ITIMER_REAL, BLOCKED_S, BLOCKED_S)
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        if not self._order.debug:  # Native code may never let a handler run.
            hard = resource.getrlimit(resource.RLIMIT_CPU)[1]
            resource.setrlimit(resource.RLIMIT_CPU, (min(math.ceil(limit_s) + 5, hard if hard > 0 else 1 << 30), hard))

    def _on_cpu_limit(self, signum: int, frame: FrameType | None) -> None:
        if self._over:
            return
        why = f"stopped after {self._order.cpu_limit_s:g} s of CPU time"
        # A thread that has had the CPU since the last check has not waited in between.
        computes = self._checked_steps == self._sim.steps
        self._checked_steps = self._sim.steps
        if self._checks_left:
            self._checks_left -= 1
            return
        self._report_hang(why)
        self._outcome.out_of_time = True
        if computes and (stack := waiting.stack_lines(waiting.frames_from(frame))):
            names = [f"`{each.name}`" for each in self._calls.running_in(running.thread.process)] or ["the driver"]
            self._hang[:1] = [f"{names[0]} appears to compute forever ({why})", f"{names[0]}:", *stack]
        self._stop()

    def _on_alarm(self, signum: int, frame: FrameType | None) -> None:
        """Finds a call that blocks the real process. On a loaded machine a run is slow, but does not wait."""
        usage = resource.getrusage(resource.RUSAGE_SELF)
        before_s, self._cpu_s = self._cpu_s, usage.ru_utime + usage.ru_stime
        self._blocked = self._blocked + 1 if self._cpu_s - before_s < 0.002 else 0
        if self._blocked >= 3 and not self._clocks.stopped:
            stack = "".join(traceback.format_stack(frame, limit=4)).rstrip()
            self._refuse(
                f"this call cannot be simulated, because it blocks on something outside the simulation:\n{stack}"
            )

    def _on_pause(self, paused: bool) -> None:
        self._clocks.stopped = paused
        self._files.watching = not paused
        stand_ins.real("signal.setitimer")(signal.ITIMER_PROF, 0)
        stand_ins.real("signal.setitimer")(signal.ITIMER_REAL, 0)
        if paused:
            self._terminal[1].write(self._transcript[self._shown :].decode("utf-8", "replace"))
            self._shown = len(self._transcript)

    # --- what processes say -------------------------------------------------------------------------------------------

    def _on_machine(self, machine: Machine) -> None:
        first = virtual.PIDS_PER_MACHINE * (len(self._cluster.machines) % 400)
        machine.pids = itertools.count(first + 37 * self._order.seed % 1000)  # As real ones, they vary between runs.
        machine.on_exit = self._on_exit
        machine.on_stderr = self._on_stderr

    def _on_stderr(self, process: Process, data: bytes) -> None:
        if process is not self._process and process not in self._calls.workers:
            self._sim.log.append(f"{self._sim.now_ms:12.3f}  {process} {data.decode('utf-8', 'replace').rstrip()}")

    def _on_exit(self, process: Process) -> None:
        self._files.release_locks_of_the_dead()
        if process.status == os.EX_SOFTWARE and process not in self._exits and process is not self._process:
            self._refuse(f"an internal error of ftray has ended {process}:\n" + "\n".join(list(self._sim.log)[-10:]))

    def _on_exception(self, thread: KernelThread, error: BaseException) -> None:
        text = "".join(traceback.format_exception(error))
        self._refuse(f"an internal error of ftray has ended thread {thread.handle.name} of {thread.process}:\n{text}")

    def _on_log(self, record: logging.LogRecord) -> None:
        text = f"{record.levelname.lower()}: {logging.Formatter().format(record)}"
        self._sim.log.append(f"{self._sim.now_ms:12.3f}  {running.thread.process} {text}")
        if running.thread.process is self._process:
            self._transcript += f"ftray {text}\n".encode("utf-8", "replace")

    # --- the result ---------------------------------------------------------------------------------------------------

    def _text(self, data: bytes | bytearray) -> str:
        return data.decode("utf-8", "replace").replace(f"{self._folder.path}/", "").replace(self._root, self._alias)

    def _streams(self) -> tuple[Content, Content]:
        """Reads the output and the log of the current driver."""
        ignore = self._order.program.ignore
        aliases = (self._root,)
        output = ADDRESS.sub("0x", self._stdout.data.decode("utf-8", "replace") + self._driver.value_text)
        log = ADDRESS.sub("0x", self._stderr.data.decode("utf-8", "replace")).encode()
        return content_of(output, ignore=ignore, aliases=aliases), log_of([log], ignore=ignore, aliases=aliases)

    def _finish(self) -> Outcome:
        outcome = self._outcome
        program = self._order.program
        triggers = self._triggers
        sim = self._sim
        self._files.watching = False
        aliases = (self._root,)
        output, log = self._streams()
        killed_output, killed_log = self._killed_streams
        status = self._process.status or 0
        facts = settled([*self._facts, *self._comparer.take_facts()])
        paths = [msgspec.structs.replace(each, what=each.what.replace(self._alias, self._root)) for each in facts]
        written = self._written.read(paths, program.compare, program.ignore, aliases)
        outcome.observation = Observation(
            exit_code=status,
            output=output,
            errors=ADDRESS.sub("0x", self._text(self._stderr.data[-TAIL_BYTES:])),
            files=compared_files.read(program.compare, self._folder.path, ignore=program.ignore, aliases=aliases),
            duration_s=sim.now_ms / 1000.0 - 1.0,
            hang=tuple(self._hang),
            log=log,
            killed_output=killed_output,
            killed_log=killed_log,
            facts=facts,
            written={name.replace(f"{self._root}/tmp", "$TMPDIR"): each for name, each in written.items()},
        )
        outcome.transcript = self._text(self._transcript[self._shown :][-TAIL_BYTES:])
        outcome.value = self._driver.value
        outcome.excuse = triggers.excuse or (self._driver.excuse if triggers.fired else "")
        outcome.fired = [x.fault for x in triggers.fired]
        outcome.hits = [x.blamed() for x in triggers.fired]
        outcome.story = triggers.story()
        outcome.spared = list(triggers.spared)
        outcome.sites = self._calls.sites
        outcome.libraries = self._imports.libraries()
        outcome.cluster = self._sessions.description
        outcome.overwritten = tuple(self._files.overwritten)
        outcome.outside = tuple(self._files.outside)
        outcome.urls = tuple(self._checkpoints.urls)
        outcome.log = list(sim.log)[-LOG_LINES:]
        outcome.steps = sim.steps
        seen = (sim.trace, sim.now_ms, status, outcome.observation.output, sorted(outcome.observation.files.items()))
        outcome.trace = hashlib.blake2b(repr(seen).encode(), digest_size=16).hexdigest()
        outcome.cpu_s = stand_ins.real("time.process_time")()
        return outcome
