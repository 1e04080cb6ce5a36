"""Runs a suite: starts a cluster and a workload, injects faults, and runs the checks.

Role: shell. `scripts/engine.py` completes it for users' programs, and `chaos/harness/engine.py` for the shipped
workloads. The phases are `record.PHASES`. Everything runs in the caller's thread, except waiting for replacements and
writing to the control service (`control.GcsProbe`).

Rules
- A workload that fails before the first fault says nothing about faults: the run is broken, not failed.
- The fault phase lasts as long as the suite says, or longer if faults remain. A slow machine gets the same faults, only
  later.
- An exception in the harness, in any thread or process, breaks the run too. It is never a verdict on the workload.
- However a run ends, frozen processes are resumed and all started processes are stopped.
"""

from __future__ import annotations

import datetime
import functools
import os
import platform
import random
import secrets
import time
import traceback
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack
from typing import Any

from ftray import VERSION
from ftray.base.environ import variables_set
from ftray.base.wire.domains import MARKET_LABEL, SPOT
from ftray.chaos import final_checks, harness_errors, judging, leaks, task_marks
from ftray.chaos.against import ExistingCluster
from ftray.chaos.campaign import Campaign
from ftray.chaos.driver import Driver
from ftray.chaos.layered import LayeredCluster
from ftray.chaos.network import BETWEEN_MACHINES
from ftray.chaos.record import INTERNAL_ERROR, OVER, Check, Death, Event, Kind, Phase, Run, Sample, Watcher, verdict_of
from ftray.chaos.suite import Suite, plan
from ftray.chaos.target import FaultContext
from ftray.chaos.trace import clock_ms
from ftray.chaos.workloads import JOB_NODE_LABELS
from ftray.cluster_utils import Cluster
from ftray.exceptions import FtrayError
from ftray.raylet.session import dir_lock, scratch, signals
from ftray.raylet.session.machine import usable_cpus

STEP_S = 0.005
SAMPLE_MS = 100.0
SAMPLES_MAX = 20_000
"""Beyond this, every other sample is dropped and the sampling rate is halved, so a week fits into a report."""
CONVERGE_S = 60.0
"""The time that the workload has to finish after the last fault."""
GRACE_S = 30.0
"""How long faults are retried after the planned end and after the last injected fault."""
GONE_S = 5.0
USAGES = 200
"""How many times memory and open files are sampled during the fault phase."""
USAGE_MS_MIN = 250.0
FORGET_MS = 30_000.0
"""How long trace entries are kept. No fault needs older ones."""
EMULATED = {
    "delay": "delay is emulated inside the processes, not by a network",
    "fill-disk": "the full disk is emulated: the victim's writes fail with ENOSPC",
    "fill-memory": "low memory is emulated: the victim's memory monitor reads full usage",
}
"""Report notes for faults that are emulated inside the processes."""
WITHOUT_FIREWALL = {
    "lose": "packet loss is emulated: the processes delay data by TCP's retransmission time",
    "reject": "no ICMP error is sent: packets are dropped silently",
}


class InvalidRunError(Exception):
    """The run cannot continue, and the cluster is not to blame. `details` are lines."""

    def __init__(self, text: str, details: Sequence[str] = ()) -> None:
        super().__init__("\n".join([text, *details]))


class Engine[D: Driver](ABC):
    """One run. `name` and `command` go into the report. `hooks` run in all cluster processes, like those of `NodeSpec`;
    tests plant defects with them. `against` is the address of an existing cluster to use."""

    def __init__(
        self,
        suite: Suite,
        name: str,
        seed: int,
        command: str,
        watchers: Sequence[Watcher] = (),
        hooks: Sequence[tuple[str, str]] = (),
        against: str = "",
    ) -> None:
        self.suite = suite
        self.run = Run(
            suite=name,
            about=suite.about,
            seed=seed,
            command=command,
            began=datetime.datetime.now().astimezone().isoformat(timespec="seconds"),
            machine=describe_machine(),
            workload=suite.workload.described(),
            cluster=f"existing cluster at {against}" if against else suite.cluster.described(),
            duration_s=suite.duration_s,
            counted="tasks" if suite.workload.traced else "rounds",
        )
        self._converge_s = CONVERGE_S
        self._watchers = watchers
        self._hooks = list(hooks)
        self._against = against
        self._zero_ms = clock_ms()
        self._rng = random.Random(seed)
        self._sample_ms = SAMPLE_MS
        self._mark = secrets.token_hex(8)
        self._root = ""
        """The folder of the run's own files."""
        self._drivers: list[D] = []
        self._killed: list[D] = []
        """Drivers that were killed and replaced."""
        self._node_pids: dict[str, int] = {}
        self._used: dict[str, list[judging.Usage]] = {}
        self._used_ms = self._forgotten_ms = self._zero_ms
        self._campaign: Campaign | None = None
        self._check_harness: Callable[[], object] = bool

    def go(self) -> Run:
        """Executes the run and returns its record."""
        run = self.run
        try:
            try:
                ended = signals.sweep()
                if ended:
                    self._note(f"killed {len(ended)} stopped processes that an earlier run left behind")
                self._phase("start")
                with (
                    variables_set({leaks.MARK: self._mark}),
                    scratch.folder() as self._root,
                    harness_errors.collecting(self._root) as self._check_harness,
                ):
                    self._with_cluster()
            finally:
                self._clean()
            run.outcome = verdict_of(run.checks)
            run.diagnosis = run.diagnosis or judging.diagnosis(run)
        except KeyboardInterrupt:
            run.outcome = "interrupted"
        except (InvalidRunError, FtrayError, OSError) as error:
            run.outcome = "broken"
            run.error = f"the harness has failed: {error}" if _is_system(error) else str(error)
        except harness_errors.HarnessError as error:
            run.outcome = "broken"
            run.error = f"{INTERNAL_ERROR}\n{error}"
        except Exception:  # must not look like a failed check
            run.outcome = "broken"
            run.error = f"{INTERNAL_ERROR}\n{traceback.format_exc()}"
        if run.phases:
            run.phases[-1].end_ms = self._now()
        self._notify("end")
        return run

    # --- what depends on the kind of workload -------------------------------------------------------------------------

    @abstractmethod
    def _driver(self, context: FaultContext, number: int) -> D:
        """Creates the driver with that number."""

    @abstractmethod
    def _calibrate(self, context: FaultContext) -> None:
        """Runs the workload without faults. Raises InvalidRunError if it fails."""

    @abstractmethod
    def _converge(self, context: FaultContext) -> None:
        """Lets the workload finish after the faults."""

    @abstractmethod
    def _results(self, context: FaultContext) -> Iterator[Check]:
        """The checks of the workload's results."""

    @abstractmethod
    def _rounds_ms(self) -> list[tuple[float, float]]:
        """The start and end of each round."""

    @abstractmethod
    def _finished_count(self, context: FaultContext) -> int:
        """How many of the things that `Run.counted` names have finished."""

    @abstractmethod
    def _measured(self, context: FaultContext) -> dict[int, str]:
        """The processes that must not grow, with their names."""

    # --- phases -------------------------------------------------------------------------------------------------------

    def _with_cluster(self) -> None:
        with self._cluster(path := os.path.join(self._root, "trace")) as cluster:
            context = FaultContext(cluster, cluster.nodes[0], self._rng, self.suite.workload.traced, path)
            context.drivers = self._drivers
            try:
                context.gcs_probe.start()
                for number in range(self.suite.workload.drivers):
                    self._drivers.append(self._driver(context, number))
                self._calibrate(context)
                self._inject_faults(context)
                self._converge(context)
                self._phase("check")
                self._check(context)
            finally:
                context.resume_all()
                for driver in self._drivers:
                    driver.close()
                context.gcs_probe.close()

    def _cluster(self, trace: str) -> AbstractContextManager[Cluster]:
        if self._against:
            self._note("the cluster is shared, so its nodes are not checked for leaks")
            if not (self.suite.workload.traced or self.suite.workload.is_users):
                self._note("its workers do not report task retries, so their recoveries are not timed")
            return ExistingCluster(self._against, self.suite)
        for kind in sorted(EMULATED.keys() & {fault.kind for fault in self.suite.fault}):
            self._note(EMULATED[kind])
        spec = self.suite.cluster
        more: dict[str, Any] = {
            "num_cpus": spec.cpus,
            "config": dict(spec.config),
            "object_store_bytes": spec.object_store_mb << 20,
            "node_args": {"num_gpus": spec.gpus or None, "resources": spec.resources},
        }
        hooks = functools.partial(self._hooks_of, trace=trace)
        make = self._cluster_type()
        with ExitStack() as stack:
            cluster = stack.enter_context(make(spec.heads, 0, hooks=hooks, **more))
            if spec.spot:
                cluster.add_node(num_cpus=0, num_gpus=0, resources={})
            for _ in range(spec.nodes):
                cluster.add_node(labels={MARKET_LABEL: SPOT} if spec.spot else {})
            if self.suite.workload.submits:
                cluster.add_node(num_cpus=0, num_gpus=0, resources={}, labels=JOB_NODE_LABELS)
            stack.pop_all()
        return cluster

    def _hooks_of(self, name: str, trace: str) -> list[tuple[str, str]]:
        """The hooks of the node or head with that name."""
        hooks = list(self._hooks)
        if not self.suite.workload.traced:
            hooks.append((task_marks.HOOK, trace))
        return hooks

    def _cluster_type(self) -> type[Cluster]:
        if not any(fault.fault_kind.layered for fault in self.suite.fault):
            return Cluster
        if kinds := {fault.kind for fault in self.suite.fault}.intersection(BETWEEN_MACHINES):
            return self._cluster_type_for_network_faults(kinds)
        return LayeredCluster

    def _cluster_type_for_network_faults(self, kinds: set[str]) -> type[Cluster]:
        why = "the program may need the network"
        self._note_emulated(kinds, no_namespaces=why, no_firewall=why)
        return LayeredCluster

    def _note_emulated(self, kinds: set[str], no_namespaces: str, no_firewall: str) -> None:
        """Notes which of these network faults are not real. The reasons are empty for what is available."""
        if no_namespaces and kinds != {"lose"}:
            self._note(f"network cuts are emulated inside the processes, without namespaces: {no_namespaces}")
        if no_firewall:
            for kind in sorted(kinds & WITHOUT_FIREWALL.keys()):
                self._note(f"{WITHOUT_FIREWALL[kind]} ({no_firewall})")

    def _environ(self, context: FaultContext) -> dict[str, str]:
        """Points a driver to its node."""
        home = context.home.session_dir
        return {**context.cluster.environ, "FTRAY_ADDRESS": home, "FTRAY_FORCED_ADDRESS": home}

    def _new_campaign(self, *arguments: Any) -> Campaign:
        return Campaign(*arguments)

    def _inject_faults(self, context: FaultContext) -> None:
        self._phase("faults")
        begin_ms = clock_ms()
        campaign = self._new_campaign(context, plan(self.suite, self._rng), self._zero_ms, begin_ms, self._notify)
        self._campaign = campaign
        self.run.faults = campaign.faults
        end_ms = begin_ms + self.suite.duration_s * 1000
        least = self.suite.workload.rounds
        rounds = [driver.rounds + least for driver in self._drivers]
        while clock_ms() < end_ms or not campaign.done:
            self._step(context)
            if least and all(driver.rounds >= enough for driver, enough in zip(self._drivers, rounds, strict=True)):
                campaign.shorten()
                break
            if any(driver.failed for driver in self._drivers):
                break
            if (
                clock_ms() > end_ms
                and campaign.finds_no_victim
                and judging.hits(self.suite, self.run).verdict == "held"
            ):
                break
            if clock_ms() > max(end_ms, campaign.busy_ms) + GRACE_S * 1000:
                break
        for fault in campaign.faults:
            if fault.at_ms is None and any(driver.failed for driver in self._drivers):
                fault.why_not = OVER
        campaign.stop()

    def _settle(self, context: FaultContext) -> None:
        """Waits until the faults are over and their victims are replaced."""
        deadline = time.monotonic() + self._converge_s
        assert self._campaign is not None
        while not self._campaign.over and time.monotonic() < deadline:
            self._step(context)
        self._step(context)

    def _check(self, context: FaultContext) -> None:
        suite = self.suite
        run = self.run
        self._add(self._hits())
        for check in self._results(context):
            self._add(check)
        self._add(final_checks.writes(context))
        self._collect_deaths(context)
        self._add(judging.deaths(suite, run))
        if context.failed:
            self._add(Check("successors", "failed", "a killed process was not replaced", context.failed))
        if recoveries := self._recoveries():
            self._add(recoveries)
        faults = next(phase for phase in run.phases if phase.name == "faults")
        assert faults.end_ms is not None
        if pace := judging.pace(suite, self._rounds_ms(), faults.begin_ms, faults.end_ms):
            self._add(pace)
        self._add(final_checks.leaks(context, owns_nodes=not self._against))
        self._measure(context)
        self._add(judging.memory(suite, self._used))
        self._add(judging.descriptors(self._used))
        if not self._against:
            found = context.logs.exceptions()
            self._add(judging.checked("logs", "no head or node has logged an exception", "ftray has a defect", found))

    def _hits(self) -> Check:
        return judging.hits(self.suite, self.run)

    def _recoveries(self) -> Check | None:
        return judging.recoveries(self.suite, self.run)

    def _clean(self) -> None:
        """Checks for leftover processes after shutdown, and kills them."""
        left = leaks.waited(lambda: list(leaks.processes(self._mark).values()), GONE_S)
        for pid in leaks.processes(self._mark):
            signals.kill(pid)
        if self.run.phases and self.run.phases[-1].name == "check":
            self._add(judging.checked("processes", "no process remains", "processes outlived the cluster", left))

    # --- while it runs ------------------------------------------------------------------------------------------------

    def _step(self, context: FaultContext) -> None:
        self._check_harness()
        context.trace.read()
        for index, driver in enumerate(self._drivers):
            driver.read_events()
            if driver.killed and driver.over:
                driver.close()
                self._killed.append(driver)
                self._drivers[index] = self._driver(context, driver.number + len(self._drivers))
        now_ms = clock_ms()
        if self._campaign is not None:
            if now_ms - self._used_ms > max(USAGE_MS_MIN, self.suite.duration_s * 1000 / USAGES) or not self._used:
                self._measure(context)
                context.logs.exceptions()
            self._campaign.step()
        if now_ms - self._forgotten_ms > FORGET_MS:
            context.history.forget(self._forgotten_ms, lambda pid: bool(dir_lock.start_ticks(pid)))
            self._forgotten_ms = now_ms
        self._collect_deaths(context)
        samples = self.run.samples
        if not samples or self._now() - samples[-1].at_ms >= self._sample_ms:
            if len(samples) >= SAMPLES_MAX:
                del samples[1::2]
                self._sample_ms *= 2
            self._record(
                "sample", samples, Sample(self._now(), self._finished_count(context), context.gcs_probe.acknowledged)
            )
        time.sleep(STEP_S)

    def _measure(self, context: FaultContext) -> None:
        """Samples the processes that existed before the first fault. Later ones start empty and may grow."""
        first = not self._used
        self._used_ms = clock_ms()
        for pid, name in self._measured(context).items():
            key = f"{name} (process {pid})"
            if (first or key in self._used) and (usage := leaks.usage(pid)) is not None:
                self._used.setdefault(key, []).append(usage)

    def _collect_deaths(self, context: FaultContext) -> None:
        for at_ms, node in context.gcs_probe.dead_nodes[len(self.run.deaths) :]:
            name = f"{'head' if node.endpoint in context.cluster.endpoints else 'node'} {node.node_id.hex()[:6]}"
            cause = node.cause.reason if node.cause is not None else ""
            self._record("death", self.run.deaths, Death(at_ms - self._zero_ms, name, node.pid, cause))
        self._node_pids.update((node.node_id, node.pid) for node in context.cluster.list_all_nodes())
        for death in context.gcs_probe.lost_workers(self._zero_ms, self._node_pids):
            self._record("lost", self.run.lost, death)

    def _now(self) -> float:
        return clock_ms() - self._zero_ms

    def _notify(self, kind: Kind, index: int = 0) -> None:
        event = Event(kind, self._now(), index)
        for watcher in self._watchers:
            watcher(self.run, event)

    def _record(self, kind: Kind, entries: list[Any], entry: object) -> None:
        entries.append(entry)
        self._notify(kind, len(entries) - 1)

    def _phase(self, name: str) -> None:
        now = self._now()
        if self.run.phases:
            self.run.phases[-1].end_ms = now
        self._record("phase", self.run.phases, Phase(name, now))

    def _add(self, check: Check) -> None:
        self._record("check", self.run.checks, check)

    def _note(self, text: str) -> None:
        self._record("note", self.run.notes, text)


def _is_system(error: Exception) -> bool:
    """Whether the operating system has raised it. Its text then does not say whose call has failed."""
    return isinstance(error, OSError) and error.errno is not None


def describe_machine() -> dict[str, str]:
    """The environment that the run's figures depend on."""
    return {
        "ftray": VERSION,
        "python": platform.python_version(),
        "kernel": platform.release(),
        "processors": f"{usable_cpus():g}",
        "load before": f"{os.getloadavg()[0]:.1f}",
    }
