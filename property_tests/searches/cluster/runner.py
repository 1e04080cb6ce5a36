"""One run of a simulated cluster: start it, run a driver under faults, wait until all is released, and judge it.

Role: shell. Each run happens in a forked process (`isolation.py`).

A run fails with one of these kinds:
- *safety*: a wrong value, an error that the faults do not justify, too many runs, or a reachable object was freed
- *liveness*: the driver hangs, something is never released, or the history never comes to tell what has happened
- *crash*: the runtime logged an internal error, or a process ended on its own
"""

from __future__ import annotations

import gc
import logging
import re
import time
import traceback
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from msgspec.structs import replace

from chaos.programs import Probe, Run, Shape, Violation, judge, judge_progress, judge_resumed, run_program
from chaos.programs.billing import repeated_part
from chaos.programs.inferences import earlier_part, judge_reuse
from chaos.programs.records import FaultSummary, ProgressEvent
from chaos.programs.steps import Call
from ftray.api.lifecycle import begin_checkpoints
from ftray.base import system
from ftray.base.config import Config
from ftray.chaos.faults import Fault
from ftray.driver import joining
from ftray.features.core import Core
from ftray.features.current_core import get_core
from ftray.owner.shell.runtime import log_delivery
from ftray.owner.shell.runtime.context import current_task
from ftray.sim.cluster.isolation import CPU_LIMIT_S, RunAbortedError, isolated
from ftray.sim.cluster.nodes import TOKEN, Host
from ftray.sim.kernel.engine import LogHandler, Simulation
from ftray.sim.kernel.processes import MEMORY_BYTES, Machine, Process
from ftray.sim.kernel.scheduler import KernelThread, running
from ftray.worker.execution.printing import MARKER
from property_tests.searches.cluster import attempts, history_check, invariants
from property_tests.searches.cluster.injector import ScenarioInjector
from property_tests.searches.cluster.layout import Layout, ScenarioCluster
from property_tests.searches.cluster.scenario import Scenario
from property_tests.searches.search import CRASH, LIVENESS, SAFETY
from property_tests.searches.threads import Flag

START_MS = 30_000.0
HANG_MS = 90_000.0
"""Longer than any timeout of the runtime. It starts again with each fault and each task."""
CHECK_MS = (4.0, 1_000.0)
"""Invariants are checked this often while things happen, and less often while the cluster waits."""
AUDIT_EVERY = 8
CPU_LIMIT_S_PER_STEP = 0.1
"""The limit of a long program, whose calls and audits need more than `CPU_LIMIT_S`."""
SETTLE_MS = 12_000.0
"""The time without faults after which every node that will be declared dead has been."""
CHECKPOINT_DIR = "/checkpoints"
INTERNAL_ERROR_EXIT = 70
EXPECTED_ERRORS = re.compile(
    r"cannot restore an object|the fork server \d+ was killed|cannot start a worker|memory is low, but there is no"
    r"|Unhandled error in "
)
"""What the runtime rightly logs as an error when a fault destroys a spill file or a fork server, or fills memory,
and when a program leaves an error unread."""
LACKS_COPIES = re.compile(r"a result of .* has fewer than \d+ copies: .* is unreachable")
_VARYING = re.compile(r"b'.*?'|\b[0-9a-f]{8,}\b|[\w.]+/\w+\[\d+\]|\d+(\.\d+)?")


@dataclass
class Report:
    """The result of a run. `kind` is empty if it passed."""

    kind: str = ""
    message: str = ""
    signature: str = ""
    """Equal for failures that are alike."""
    trace: str = ""
    virtual_ms: float = 0.0
    cpu_s: float = 0.0
    log: list[str] = field(default_factory=list, repr=False)
    value: Any = None
    """What a hand-written driver returned."""
    faults: tuple[Fault, ...] = ()
    """The scenario's, with the types of the messages that have set them off. They give the same run."""

    @property
    def ok(self) -> bool:
        return not self.kind


class World:
    """A cluster on a simulated kernel, with its faults. Making one takes over the interpreter."""

    def __init__(self, seed: int, layout: Layout, shape: Shape, faults: tuple[Fault, ...], log_level: int) -> None:
        self.report = Report()
        self.sim = sim = Simulation(seed)
        self.where: Callable[[], str] = str
        self.checks_history = False
        self.unused_leases: invariants.UnusedLeases | None = None
        """Set for a program whose calls report their starts."""
        self.lacked_copies = False
        self.restarted_driver: Callable[[], object] | None = None
        """What a new driver runs if a fault ends the first, once the faults are over."""
        self.earlier_job: Callable[[], object] | None = None
        """What the first driver runs in a job of its own, before the event "start"."""
        self._checkpoint_dir = CHECKPOINT_DIR if shape.checkpoints else ""
        self._began_s = time.process_time()
        self._progress_ms = 0.0
        self._checks = 0
        self._fencing = invariants.Fencing()
        self._check_ms = CHECK_MS[0]
        self.cluster = cluster = ScenarioCluster(sim, layout, shape)
        cluster.scheduler.on_exception = self._on_exception
        logging.root.handlers[:] = [LogHandler(self._on_log)]
        logger = logging.getLogger("ftray")
        logger.handlers.clear()
        logger.propagate = True
        logger.setLevel(log_level)
        log_delivery.uninstall()  # After a real session in the parent, a seed would have another schedule.
        self.injector = ScenarioInjector(cluster, faults)
        cluster.on_machine = self._watch
        for machine in cluster.machines:
            self._watch(machine)

    def inject(self, fault: Fault) -> None:
        """Starts a fault now, whatever its event. For hand-written drivers."""
        self.sim.later(0.0, partial(self.injector.apply, fault))
        system.sleep(0.0)

    def fail(self, kind: str, message: str, signature: str = "") -> None:
        """Records a failure. The first one counts, and ends the run."""
        self.sim.note(f"FAILURE {message.splitlines()[0][:200]}")
        if self.report.ok:
            words = _VARYING.sub("#", message.partition("\n")[0]).split()
            self.report.kind = kind
            self.report.message = message
            self.report.signature = signature or " ".join(words[:8])

    def note_progress(self) -> None:
        self._progress_ms = self.sim.now_ms
        self._check_ms = CHECK_MS[0]

    def postpone_hang(self) -> None:
        """Postpones the detection of a hang like `note_progress`, but invariants are not checked more often for it."""
        self._progress_ms = self.sim.now_ms

    # --- the phases of a run ------------------------------------------------------------------------------------------

    def run(self, driver: Callable[[], object], after_driver: Callable[[], None] = lambda: None) -> Report:
        """Starts the cluster, and runs a driver on it. `driver` runs in a connected driver. `after_driver` judges what
        it saw, once the cluster is idle again."""
        hosts = self.cluster.hosts
        for group in (self.cluster.heads, hosts[len(self.cluster.heads) :]):
            for host in group:
                host.on_unexpected_exit = partial(self.fail, CRASH)
                host.start()
            self._run_until(partial(_have_joined, group), lambda: "the cluster does not form")
        if self.cluster.config.memory_monitor_period_ms:  # A node's first pause has the default length.
            self.sim.run(self.sim.now_ms + Config().memory_monitor_period_ms)
        return self.run_driver(driver, after_driver)

    def run_driver(self, driver: Callable[[], object], after_driver: Callable[[], None]) -> Report:
        """Runs a further driver on the cluster that `run` has started."""
        finished = Flag()
        may_leave = Flag()
        process = self.cluster.home.machine.spawn("driver", partial(self._drive, driver, finished, may_leave))
        injector = self.injector

        def has_ended() -> bool:
            return finished.is_set() or (injector.driver_lost and not process.alive)

        self._run_until(has_ended, lambda: f"the driver hangs {self.where()}\n{_stack(process)}", "hang")
        injector.disarm()
        injector.driver = None
        if injector.driver_lost and finished.is_set():  # Without its node it can release nothing.
            may_leave.set()
        if self.report.ok and injector.driver_lost and self.restarted_driver is not None:
            finished = Flag()
            may_leave = Flag()
            process = self._restart_driver(partial(self._drive, self.restarted_driver, finished, may_leave), finished)
        if self.report.ok:
            self._await_release()
        if self.report.ok and self.checks_history:
            self._await_true_history()
        if has_ended() and self.report.kind != CRASH:
            after_driver()
        for message in self.injector.false_deaths():
            self.fail(SAFETY, message)
        may_leave.set()
        self._run_until(lambda: not process.alive, lambda: f"shutdown hangs\n{_stack(process)}")
        report = self.report
        sim = self.sim
        report.trace = sim.trace
        report.virtual_ms = sim.now_ms
        report.log = list(sim.log)
        report.faults = tuple(self.injector.faults)
        report.cpu_s = time.process_time() - self._began_s
        return report

    def join_as_driver(self) -> Core:
        """Connects the calling process, which runs on the machine of `cluster.home`, as a new job."""
        node = self.cluster.home.node
        assert node is not None
        ready = {**node.ready(), "token": TOKEN}
        core, _ = joining.join(
            ready,
            "simulated",
            True,
            START_MS / 1000.0,
            checkpoint_dir=self._checkpoint_dir,
            begin_checkpoints=begin_checkpoints,
        )
        return core

    def _drive(self, driver: Callable[[], object], finished: Flag, may_leave: Flag) -> None:
        if (earlier_job := self.earlier_job) is not None:
            self.earlier_job = None
            core = self.join_as_driver()
            earlier_job()
            joining.leave(core, node_ends=False)
        core = self.join_as_driver()
        self.injector.driver = running.thread.process
        self.injector.on_event("start")
        self.report.value = driver()
        self.sim.note("the driver's program has ended")
        finished.set()
        may_leave.wait()
        joining.leave(core, node_ends=False)

    def _restart_driver(self, drive: Callable[[], None], finished: Flag) -> Process:
        home = self.cluster.home
        self._run_until(lambda: bool(home.running) and not self.injector.active, lambda: "a fault never ends")
        self.sim.note("the driver is restarted")
        process = home.machine.spawn("driver", drive)
        self._run_until(finished.is_set, lambda: f"the new driver hangs {self.where()}\n{_stack(process)}", "hang")
        self.injector.driver = None
        return process

    def _await_release(self) -> None:
        self.note_progress()
        self._run_until(lambda: not self.injector.active, lambda: "a drain or another fault never ends")
        undeclared = self.injector.undeclared_deaths
        self._run_until(lambda: not undeclared(), lambda: f"never declared dead: {', '.join(undeclared())}")
        collect_at_ms = self.sim.now_ms + 1_000.0

        def is_clean() -> bool:
            nonlocal collect_at_ms
            if self.sim.now_ms >= collect_at_ms:  # Exceptions form cycles, which may hold references.
                collect_at_ms += 10_000.0
                gc.collect()
            return next(invariants.leaks(self.cluster), None) is None

        self._run_until(is_clean, lambda: "never released: " + "\n".join(invariants.leaks(self.cluster)))

    def _await_true_history(self) -> None:
        has_failed = self.injector.driver_lost and self.restarted_driver is None
        untruths = partial(history_check.untruths, self.cluster, has_failed)
        self._run_until(lambda: next(untruths(), None) is None, lambda: "\n".join(untruths()))

    def _run_until(self, done: Callable[[], bool], stuck: Callable[[], str], signature: str = "") -> None:
        sim = self.sim
        injector = self.injector
        self.note_progress()
        while self.report.ok and not done():
            if sim.now_ms > max(self._progress_ms, injector.last_change_ms * (injector.active == 0)) + HANG_MS:
                self.fail(LIVENESS, stuck(), signature)
                return
            self._check_ms = min(self._check_ms * 1.2, CHECK_MS[1])
            sim.run(sim.now_ms + self._check_ms)
            self._checks += 1
            for invariant in (invariants.freed_too_early, invariants.two_successors):
                for message in invariant(self.cluster, injector.may_be_declared_dead):
                    self.fail(SAFETY, message)
            for message in self._fencing(self.cluster):
                self.fail(SAFETY, message)
            for message in self.unused_leases(self.cluster) if self.unused_leases else ():
                self.fail(LIVENESS, message)
            for message in invariants.inconsistent_tables(self.cluster) if self._checks % AUDIT_EVERY == 0 else ():
                self.fail(SAFETY, message)

    # --- what processes say -------------------------------------------------------------------------------------------

    def _watch(self, machine: Machine) -> None:
        machine.on_exit = self._on_exit
        machine.on_stderr = self._on_stderr
        machine.on_sendfile = self._on_sendfile

    def _on_sendfile(self, process: Process, fd: int, offset: int, count: int) -> None:
        self.injector.on_transfer(process, count)
        for message in invariants.sent_without_pin(self.cluster, process, fd, offset):
            self.fail(SAFETY, message)

    def _on_exit(self, process: Process) -> None:
        self.sim.note(f"{process} has ended with status {process.status}")
        if process.status == INTERNAL_ERROR_EXIT:
            self.fail(CRASH, f"an internal error ended {process}")

    def _on_stderr(self, process: Process, data: bytes) -> None:
        for line in data.decode("utf-8", "replace").splitlines():
            if not line.startswith(MARKER):
                self.sim.note(f"{process} stderr: {line[:300]}")

    def _on_exception(self, thread: KernelThread, error: BaseException) -> None:
        where = f"thread {thread.handle.name} of {thread.process}"
        self.fail(CRASH, f"{type(error).__name__} ended {where}\n{''.join(traceback.format_exception(error))}")

    def _on_log(self, record: logging.LogRecord) -> None:
        text = record.getMessage()
        process = running.thread.process
        self.sim.note(f"{process} {record.levelname.lower()}: {text[:400]}")
        self.lacked_copies |= LACKS_COPIES.match(text) is not None
        error = record.exc_info[1] if record.exc_info else None
        if error is not None:
            place = traceback.extract_tb(error.__traceback__)[-1].name
            lines = "".join(traceback.format_exception(error))
            self.fail(CRASH, f"{process} logged: {text}\n{lines}", f"{type(error).__name__} in {place}")
        elif record.levelno >= logging.ERROR and not EXPECTED_ERRORS.match(text):
            self.fail(CRASH, f"{process} logged: {text}")


def _have_joined(hosts: list[Host]) -> bool:
    return all(host.running for host in hosts)


def _stack(process: Process) -> str:
    frames = traceback.extract_stack(process.main_thread.greenlet.gr_frame)
    return "".join(traceback.format_list([each for each in frames if "/sim/" not in each.filename][-6:]))


# --- entry points -----------------------------------------------------------------------------------------------------


def run_scenario(scenario: Scenario, prepare: Callable[[], object] = bool, log_level: int = logging.INFO) -> Report:
    """Runs a random program under its faults. `prepare` is called first in the forked process: tests plant defects."""
    cpu_limit_s = max(CPU_LIMIT_S, CPU_LIMIT_S_PER_STEP * len(scenario.program.steps))
    return run_isolated(partial(_run_scenario, scenario, log_level), prepare, cpu_limit_s)


def simulate(
    driver: Callable[[World], object],
    *,
    seed: int = 0,
    layout: Layout | None = None,
    shape: Shape | None = None,
    prepare: Callable[[], object] = bool,
    log_level: int = logging.INFO,
    cpu_limit_s: float = CPU_LIMIT_S,
) -> Report:
    """Runs `driver(world)` in a driver that is connected to a simulated cluster. It calls `world.inject` for faults.

    An exception in it fails the run. So does whatever it leaves behind: references, actors, placement groups.
    """

    def run() -> Report:
        world = World(seed, layout or Layout(), shape or Shape(), (), log_level)
        return world.run(partial(driver, world))

    return run_isolated(run, prepare, cpu_limit_s)


def run_isolated(run: Callable[[], Report], prepare: Callable[[], object], cpu_limit_s: float = CPU_LIMIT_S) -> Report:
    def child() -> Report:
        prepare()
        return run()

    try:
        return isolated(child, cpu_limit_s)
    except RunAbortedError as error:
        return Report(CRASH, str(error), "aborted")


def _run_scenario(scenario: Scenario, log_level: int) -> Report:
    program = scenario.program
    world = World(scenario.seed, scenario.layout, program.shape, scenario.faults, log_level)
    started: set[int] = set()
    progress: list[ProgressEvent] = []
    reruns = attempts.Reruns(world.cluster)
    unused_leases = world.unused_leases = invariants.UnusedLeases()
    hungry = {step.id: step for step in program.steps if isinstance(step, Call) and step.heap_percent}

    def on_pause(step: int) -> None:
        world.sim.note(f"the driver reaches pause {step}")
        world.note_progress()
        world.injector.on_event("pause", step)
        system.sleep(scenario.layout.pause_ms / 1000.0)

    def on_run(run: Run) -> None:
        process = running.thread.process
        world.sim.note(f"{process} starts step {run.step}, attempt {run.attempt}")
        unused_leases.on_call_started()
        if (call := hungry.get(run.step)) is not None:
            process.heap_bytes = MEMORY_BYTES * call.heap_percent // 100
            world.sim.later(call.sleep_ms, partial(setattr, process, "heap_bytes", 0))
        if run.step in started:
            world.injector.on_event("rerun", where=process)
        else:
            world.note_progress()
            started.add(run.step)
            world.injector.on_event("run", run.step, process)

    def on_progress(event: ProgressEvent) -> None:
        process = running.thread.process
        task = current_task.get()
        may_die = world.injector.may_be_declared_dead
        assert task is not None
        standing = attempts.standing(world.cluster, task.task_id, task.attempt, get_core().runtime.worker_id, may_die)
        if reruns.has_ended(task.task_id):
            progress.append(replace(event, what="done"))
        progress.append(replace(event, standing=standing))
        world.sim.note(f"{process}: step {event.step}, attempt {task.attempt} ({standing}): {event.what} {event.value}")
        if event.what == "saving":
            world.injector.on_event("save", event.step, process)

    def report(violations: list[Violation], context: str) -> None:
        if violations:
            world.report.kind = ""  # A wrong result explains more than a leak that follows from it.
            world.fail(SAFETY, "\n".join([*map(str, violations[:5]), context]), " ".join(violations[0].signature))

    def judge_first() -> None:
        summary = replace(world.injector.summary(), lacked_copies=world.lacked_copies)
        violations = [*judge(program, probe.outcomes, probe.runs, summary), *judge_progress(progress, summary)]
        violations += judge_reuse(program, "first", earlier.runs, probe.runs, summary)
        report(violations, f"The faults were: {summary}")

    def judge_second() -> None:
        violations = judge_resumed(program, probe.outcomes, second.outcomes, second.runs)
        violations += judge_reuse(program, "resumed", earlier.runs + probe.runs, second.runs, FaultSummary())
        report(violations, "The program was resumed.")

    def on_resumed_run(run: Run) -> None:
        unused_leases.on_call_started()
        world.note_progress()

    earlier = Probe()
    earlier.job = "earlier"
    if (stored := earlier_part(program)).steps:
        world.earlier_job = partial(run_program, stored, earlier)
    probe = Probe(on_pause)
    probe.on_run = on_run
    probe.on_progress = on_progress
    world.where = probe.where
    world.checks_history = True
    if (repeated := repeated_part(program)).steps:
        world.restarted_driver = partial(run_program, repeated, probe)
    if world.run(partial(run_program, program, probe), judge_first).ok and program.shape.checkpoints:
        world.sim.note("a new driver resumes the program")
        world.sim.run(world.sim.now_ms + SETTLE_MS)
        world.injector.driver_lost = False
        second = Probe()
        second.job = "resumed"
        second.on_run = on_resumed_run
        world.where = second.where
        world.run_driver(partial(run_program, program, second), judge_second)
    return world.report
