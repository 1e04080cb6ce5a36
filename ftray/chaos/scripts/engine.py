"""Runs a user's program without faults and with them, and judges it.

Role: shell. `ScriptEngine` injects the faults of a suite by the clock, while the program runs repeatedly.
`AimedEngine` has no suite: it aims one fault at each run, on the cluster that the program's `init` asks for or on an
existing one.

Rule: a difference is confirmed before it is reported. Further undisturbed runs get the chance to show that it occurs
without faults too. An aimed fault is repeated as well, and must cause a difference again.
"""

from __future__ import annotations

import functools
import itertools
import math
import os
import subprocess
import sysconfig
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path
from typing import Any

import msgspec

from ftray.base.wire.node_queries import GetPending, GetStacks
from ftray.chaos import aiming, compared_files, final_checks, judging, nemeses, task_marks
from ftray.chaos.aiming import Aim, Moment, Site
from ftray.chaos.campaign import Campaign
from ftray.chaos.engine import STEP_S, Engine, InvalidRunError
from ftray.chaos.faults import FaultKind
from ftray.chaos.injector import EXITED, Injection, NoVictimError, Victim
from ftray.chaos.record import NOT_CHECKED, RESULTS, Check, Diagnosis, Fault
from ftray.chaos.scripts import hangs
from ftray.chaos.scripts.driver import Round, ScriptDriver
from ftray.chaos.scripts.launcher import Launch, NodeWish
from ftray.chaos.scripts.triggers import HOOK, Call, Watch
from ftray.chaos.target import FaultContext
from ftray.chaos.trace import clock_ms
from ftray.chaos.verdicts.diagnosis import Hit, listed
from ftray.chaos.verdicts.facts import Fact
from ftray.chaos.verdicts.judge import Judge, Trial, failure_of
from ftray.chaos.verdicts.observation import Observation
from ftray.cluster_utils import Cluster
from ftray.raylet.session import checkpoint_copies
from ftray.raylet.session.machine import usable_cpus

REFERENCES = 3
REPEATS_MAX = 5
"""The most repetitions of an aimed fault."""
DIFFERENCES_MIN = 3
"""How many runs under faults must differ. A program whose output is only usually the same would otherwise fail by
chance."""
SLOWED_MS = 1_200.0
"""The delay of a slowed run, which is divided among its sites. It changes even a timing in whole seconds."""
SLOWED_MS_MIN = 300.0
"""The shortest delay of one site."""
SLOWED_SITES_MAX = 8
"""The most sites that are delayed in one run."""
HANG_FACTOR = 2
"""A run hangs after this many times the longest undisturbed run, plus `HANG_S`, without a fault or progress."""
HANG_S = 10.0
LOOK_MS = 250.0
EXIT_S = 2.0
REPLIED_MS = 20.0
"""The time that a reply gets to leave its worker."""
SPARED_IN_EXISTING_CLUSTER = (
    "the death of nodes, heads and actors that the program did not create, which --against spares"
)


class ScriptEngine(Engine[ScriptDriver]):
    """A run of a suite whose workload is a user's program."""

    _reads_written = False
    """Whether files that are not named are compared. Runs that overlap or follow at once cannot be told apart."""
    _restart_advice = "only the default plan restarts it, so run the program without a suite too"

    def __init__(self, *arguments: Any, **more: Any) -> None:
        super().__init__(*arguments, **more)
        self._judge = Judge(users_check=bool(self.suite.workload.check))
        self._watch: Watch
        self._snapshot: compared_files.Snapshot
        self._scripts: list[ScriptDriver] = []
        self._sites: list[Site] = []
        self._names: dict[int, str] = {}
        """The names of all nodes so far, by pid."""
        self._rounds: list[Round] = []
        self._repeating = False
        """Whether each driver starts a new run as soon as one has ended."""
        self._spontaneous: Check | None = None
        """The failure of a run that no fault hit."""
        self._usual_calls = self._started = 0
        self._progress_ms = self._looked_ms = 0.0

    # --- hooks of the engine ------------------------------------------------------------------------------------------

    def _with_cluster(self) -> None:
        self._snapshot = compared_files.Snapshot(self.suite.workload.compare, os.getcwd(), self._root)
        self._watch = Watch(self._root)
        try:
            super()._with_cluster()
        finally:
            self._snapshot.restore()
            checkpoint_copies.remove_stand_ins(self._root)

    def _hooks_of(self, name: str, trace: str) -> list[tuple[str, str]]:
        return [*super()._hooks_of(name, trace), (HOOK, f"{name}:{self._root}")]

    def _driver(self, context: FaultContext, number: int) -> ScriptDriver:
        home = context.home
        own = (task_marks.HOOK, HOOK)
        hooks = [hook for hook in context.cluster.hooks_of(home.name) if hook[0] not in own]
        unhooked = context.cluster.nodes if self._against else []
        in_workers = {node.node_id: self._hooks_of(node.name, context.trace.path) for node in unhooked}
        launch = Launch(hooks=hooks, worker_hooks=in_workers, watched=self._root)
        driver = ScriptDriver(
            number,
            self.suite.workload,
            launch,
            self._environ(context),
            self._root,
            functools.partial(context.cluster.inside, home.name),
            self._aliases,
        )
        self._scripts.append(driver)
        return driver

    def _finished_count(self, context: FaultContext) -> int:
        return len(self._rounds)

    def _rounds_ms(self) -> list[tuple[float, float]]:
        return [(each.begin_ms - self._zero_ms, each.end_ms - self._zero_ms) for each in self._rounds]

    def _measured(self, context: FaultContext) -> dict[int, str]:
        return {node.pid: node.name for node in context.cluster.list_all_nodes()}

    def _remove_detached(self, context: FaultContext) -> None:
        if not self._against:  # they may be someone else's
            final_checks.remove_detached(context)

    # --- single runs --------------------------------------------------------------------------------------------------

    def _step(self, context: FaultContext) -> None:
        super()._step(context)
        self._names |= self._measured(context)
        self._watch.read()
        for driver in self._scripts:
            if driver.running:
                self._end_if_hung(context, driver)
            elif self._repeating and not driver.over:
                while driver.finished:
                    self._take(driver, self._with_facts(driver.finished.pop()))
                if not driver.failed:
                    self._start(driver)

    def _start(self, driver: ScriptDriver, will_restart: bool = False) -> None:
        self._snapshot.restore()
        self._started = self._watch.started()
        driver.start(will_restart)

    def _run_once(
        self,
        context: FaultContext,
        aims: Sequence[Aim] = (),
        meanwhile: Callable[[], None] = lambda: None,
    ) -> Round:
        driver = self._scripts[0]
        kinds = {aim.kind for aim in aims}
        nodes = [node.name for node in context.cluster.nodes[1:]] if FaultKind.KILL_NODE in kinds else None
        self._watch = Watch(self._root, aims, nodes)
        self._snapshot.restore()
        others = (self._root, context.folder, sysconfig.get_path("purelib"), os.path.expanduser("~/.cache"))
        files = compared_files.Written(os.getcwd(), others)
        workload = self.suite.workload
        self._start(driver, will_restart=FaultKind.KILL_DRIVER in kinds)
        done = self._with_facts(self._await(context, driver, meanwhile))
        written = files.read(done.observation.facts, workload.compare, workload.ignore, self._aliases())
        if not self._reads_written:
            written = dict.fromkeys(written)
        return done._replace(observation=msgspec.structs.replace(done.observation, written=written))

    def _with_facts(self, done: Round) -> Round:
        used = (Fact("checkpoints", what=each) for each in checkpoint_copies.used(self._root))
        return done._replace(observation=msgspec.structs.replace(done.observation, facts=(*self._watch.facts(), *used)))

    def _aliases(self) -> list[str]:
        return [node[:length] for node in self._node_pids for length in (len(node), 12, 8)]

    def _await(self, context: FaultContext, driver: ScriptDriver, meanwhile: Callable[[], None]) -> Round:
        while driver.running:
            self._step(context)
            meanwhile()
        return driver.finished.pop()

    def _end_if_hung(self, context: FaultContext, driver: ScriptDriver) -> None:
        now_ms = clock_ms()
        workload = self.suite.workload
        if now_ms - self._looked_ms > LOOK_MS:
            self._looked_ms = now_ms
            started = self._watch.started()
            if started != self._started and (self._repeating or started <= 2 * self._usual_calls):  # not polling
                self._progress_ms = now_ms
            self._started = started
        since_ms = driver.begin_ms
        limit_s = workload.round_s
        if self._campaign is not None:
            faults = self._overlapping(driver.begin_ms, now_ms)
            ends_ms = [now_ms if each.until_ms is None else self._zero_ms + each.until_ms for each in faults]
            since_ms = max(since_ms, self._progress_ms, *ends_ms)
            longest_s = max(each.duration_s for each in self._judge.references)
            limit_s = workload.hang_s or self._hang_timeout_s(longest_s)
        if now_ms - since_ms > limit_s * 1000 or (
            self._repeating and now_ms - driver.begin_ms > 4000 * workload.round_s
        ):
            pending, stacks = (
                [
                    row
                    for node in context.cluster.list_all_nodes()
                    if (answer := context.ask(node, query)) is not None
                    for row in answer["processes"]
                ]
                for query in (GetPending(), GetStacks())
            )
            lines = hangs.describe(driver.process.pid, (now_ms - driver.begin_ms) / 1000, pending, stacks)
            if driver.process.poll() is None:
                driver.give_up([*lines, "If it only needs longer, raise --timeout."])

    def _hang_timeout_s(self, longest_s: float) -> float:
        """When a run counts as hung. A suite's faults, such as a vanished machine, can take long to be noticed."""
        return self._converge_s + HANG_FACTOR * longest_s

    def _learn(self, context: FaultContext, pauses: Sequence[Aim] = ()) -> Observation:
        """Makes an undisturbed run, slowed by the pauses."""
        done = self._run_once(context, pauses)
        self._judge.learn(msgspec.structs.replace(done.observation, slowed=bool(pauses)))
        if not pauses and self._campaign is None:
            self._rounds.append(done)
        return done.observation

    def _calibrate(self, context: FaultContext) -> None:
        self._phase("calibrate")
        workload = self.suite.workload
        for number in itertools.count():
            if len(self._judge.references) >= (1 if workload.check and not workload.compare else REFERENCES):
                break
            if number == REFERENCES - 1 and self._sites:
                sites = sorted(self._sites, key=lambda site: -site.calls)[:SLOWED_SITES_MAX]
                pause_ms = max(SLOWED_MS_MIN, SLOWED_MS / len(sites))
                self._learn(context, [_pause(site.name, 1, pause_ms) for site in sites])
                continue
            if failure := failure_of(self._learn(context)):
                again = ["Its first run succeeded: each run must be able to start from what the last one left."]
                text = f"the workload fails without any fault: {failure.text}"
                raise InvalidRunError(text, [*failure.details, *again * (number > 0)])
            by_name = {site.name: site for site in (*self._sites, *self._watch.sites())}
            self._sites = list(by_name.values())
            self._usual_calls = self._watch.started()
        if workload.compare and not any(each.files for each in self._judge.references):
            raise InvalidRunError(f"the program has written no file that matches {', '.join(workload.compare)}")

    # --- faults by the clock ------------------------------------------------------------------------------------------

    def _inject_faults(self, context: FaultContext) -> None:
        self._watch = Watch(self._root)
        self._repeating = True
        for driver in self._scripts:
            self._start(driver)
        try:
            super()._inject_faults(context)
        finally:
            self._repeating = False

    def _overlapping(self, begin_ms: float, end_ms: float) -> list[Fault]:
        return [
            fault
            for fault in self.run.faults
            if fault.at_ms is not None
            and self._zero_ms + fault.at_ms <= end_ms
            and (fault.until_ms is None or self._zero_ms + fault.until_ms >= begin_ms)
        ]

    def _hit_by(self, fault: Fault, text: str, begin_ms: float) -> Hit:
        nodes = {self._names[pid] for pid in fault.pids if pid in self._names}
        last = {
            (call.pid, call.site if nodes else ""): call  # the results of all that ran on a node may be lost
            for call in self._watch.calls
            if begin_ms <= call.at_ms <= self._zero_ms + (fault.at_ms or 0)
            and (call.pid in fault.pids or call.node in nodes)
        }
        calls = sorted(last.values(), key=lambda call: (not call.triggered, -call.at_ms))
        halfway = bool(calls) and calls[0].event != "ran"
        return Hit(text, tuple(dict.fromkeys(call.callee for call in calls)), bool(nodes), halfway)

    def _take(self, driver: ScriptDriver, done: Round, text: str = "") -> None:
        """Hands a run of the fault phase to the judge. `text` describes its only fault."""
        self._rounds.append(done)
        driver.ends_ms.append(done.end_ms)
        hits = tuple(
            self._hit_by(fault, text or f"{fault.kind} {fault.target} ({fault.victim})", done.begin_ms)
            for fault in self._overlapping(done.begin_ms, done.end_ms)
        )
        if done.observation.killed_output is not None:
            hits = (Hit(text, driver=True),)
        label = f"run {len(self._judge.trials) + 1}"
        self._judge.add(Trial(done.observation, hits, label))
        if failure := failure_of(done.observation, under_faults=True):
            driver.failed = True
            if not hits:
                details = [f"{label}, which no fault struck", *failure.details]
                self._spontaneous = self._spontaneous or Check(RESULTS, "failed", failure.text, details)

    def _converge(self, context: FaultContext) -> None:
        """Lets the runs end. One more must succeed on the recovered cluster."""
        self._phase("converge")
        self._settle(context)
        for driver in self._scripts:
            while driver.running:
                self._step(context)
            while driver.finished:
                self._take(driver, self._with_facts(driver.finished.pop()))
        if not any(driver.failed for driver in self._scripts):
            self._take(self._scripts[0], self._run_once(context))
            self._confirm(context, [_pause(site.name, 1) for site in self._sites[:1]], REPEATS_MAX)

    def _confirm(self, context: FaultContext, pauses: Sequence[Aim], plain: int) -> bool:
        """Whether a failure stands after a run slowed by the pauses, and plain ones."""
        for each in (pauses, *[()] * plain):
            found = next(self._judge.failures(), None)
            if found is None or failure_of(found[0].observation, under_faults=True):
                return found is not None
            if each is pauses:
                self._note(f"{found[0].label} differs: checking whether that happens without faults too")
            self._learn(context, each)
        return any(self._judge.failures())

    # --- checks -------------------------------------------------------------------------------------------------------

    def _results(self, context: FaultContext) -> Iterator[Check]:
        self._remove_detached(context)
        check = self._judge.check(self._gaps(), restart_advice=self._restart_advice)
        self.run.remarks = self._judge.remarks()
        self.run.diagnosis = self._judge.diagnosis()
        if check.verdict != "failed" and self._spontaneous is not None:
            check = self._spontaneous
            self.run.diagnosis = Diagnosis(RESULTS, check.text, "no fault struck that run")
        yield check
        yield from self._judge.read_only()

    def _gaps(self) -> list[str]:
        """What the faults have left out."""
        reached = {callee.name for trial in self._judge.trials for hit in trial.hits for callee in hit.callees}
        missed = sorted({site.callee.name for site in self._sites} - reached)
        return [f"the death of {listed(missed, aiming.NAMES_MAX)}, which no fault was seen to strike"] if missed else []


class AimedEngine(ScriptEngine):
    """The default plan. It makes at least `runs_min` runs under faults, and more while they fit into the duration."""

    _reads_written = True
    _restart_advice = ""

    def __init__(self, *arguments: Any, runs_min: int, **more: Any) -> None:
        super().__init__(*arguments, **more)
        self._runs_min = runs_min
        self._injected: list[Aim] = []

    def _wish(self) -> NodeWish:
        """Runs the program up to its `init`."""
        asked = Path(self._root, "wish")
        workload = msgspec.structs.replace(self.suite.workload, check="", compare=[])
        driver = ScriptDriver(0, workload, Launch(asked=str(asked)), {}, self._root)
        driver.start()
        try:
            deadline = time.monotonic() + workload.round_s
            while driver.process.poll() is None and not asked.exists():
                if time.monotonic() > deadline:
                    raise InvalidRunError(f"the program has not used ftray within {workload.round_s:g} s (--timeout)")
                time.sleep(STEP_S)
            with suppress(subprocess.TimeoutExpired):
                driver.process.wait(EXIT_S)  # its threads may keep it from ending
        finally:
            driver.close()
        return msgspec.json.decode(asked.read_bytes(), type=NodeWish) if asked.exists() else NodeWish()

    def _cluster(self, trace: str) -> AbstractContextManager[Cluster]:
        return super()._cluster(trace) if self._against else self._new_cluster(trace)

    @contextmanager
    def _new_cluster(self, trace: str) -> Iterator[Cluster]:
        """The driver's node has no resources, so that all work can be hit. Resources that the program declares exist
        once, because they may limit its concurrency."""
        wish = self._wish()
        spec = self.suite.cluster
        declared = any(wish.node.get(name) is not None for name in ("num_cpus", "num_gpus", "resources"))
        node = {"num_cpus": max(spec.cpus * (2 if declared else 1), usable_cpus()), **wish.node}
        count = 1 if declared else spec.nodes
        amounts = {"CPU": node["num_cpus"], "GPU": node.get("num_gpus"), **node.get("resources", {})}
        has = ", ".join(f"{amount:g} {name}" for name, amount in amounts.items() if amount)
        self.run.cluster = (
            f"{spec.heads} heads, the driver's node, and {count} node{'s' if count > 1 else ''} with {has}"
        )
        if declared:
            self._note(f"resources from the program's init(): {has}")
        with Cluster(
            spec.heads,
            0,
            config=wish.config,
            fsync=False,
            hooks=lambda name: self._hooks_of(name, trace),
            object_store_bytes=int(node.get("object_store_memory") or spec.object_store_mb << 20),
            node_args=node,
        ) as cluster:
            cluster.add_node(0, wait=False, num_gpus=0, resources={}, labels={})
            for _ in range(count):
                cluster.add_node(wait=False)
            cluster.wait_for_nodes()
            yield cluster

    def _hang_timeout_s(self, longest_s: float) -> float:
        return HANG_S + HANG_FACTOR * longest_s

    def _await(self, context: FaultContext, driver: ScriptDriver, meanwhile: Callable[[], None]) -> Round:
        done = super()._await(context, driver, meanwhile)
        self._remove_detached(context)  # each run starts afresh
        return done

    def _inject_faults(self, context: FaultContext) -> None:
        self._phase("faults")
        begin_ms = clock_ms()
        self._campaign = campaign = Campaign(context, [], self._zero_ms, begin_ms, self._notify)
        self.run.faults = campaign.faults
        aims = aiming.ranked(self._sites, self._rng, machines=not self._against)
        required = aiming.required(self._sites, resumable=bool(self._judge.facts.of("resumable")))
        runs_min = self._runs_min + len(required)
        for number, aim in enumerate(itertools.chain(itertools.islice(aims, 1), required, aims), 1):
            self._try(context, aim, begin_ms)
            if self._spontaneous or self._judge.read_only() or self._recurs(context, aim, begin_ms):
                break
            spent_ms = clock_ms() - begin_ms
            if number >= runs_min and spent_ms * (number + 1) / number > self.suite.duration_s * 1000:
                break

    def _try(self, context: FaultContext, aim: Aim, begin_ms: float) -> None:
        """Makes a run with one fault. The fault phase began at `begin_ms`."""
        assert self._campaign is not None
        fault = self._campaign.add(aim.kind, clock_ms() - begin_ms)
        fault.why_not = f"call {aim.call} of {aim.name} was not reached"
        done = self._run_once(context, [aim], functools.partial(self._fire, aim, fault))
        self._take(self._scripts[0], done, fault.victim)
        self._settle(context)
        if fault.at_ms is not None:
            self._injected.append(aim)

    def _recurs(self, context: FaultContext, aim: Aim, begin_ms: float) -> bool:
        """Whether the latest run has shown a failure that is not chance."""
        judge = self._judge
        if not self._confirm(context, [_pause(aim.name, aim.call)], 0):
            return False
        for repeat in range(REPEATS_MAX + 1):
            found = [trial for trial, _ in judge.differences()]
            if not found:
                return False
            is_certain = any(failure_of(trial.observation, under_faults=True) for trial in found)
            if len(found) >= DIFFERENCES_MIN or self._spontaneous or is_certain:
                judge.doubted.clear()
                return True
            if repeat < REPEATS_MAX:
                self._learn(context)
                if any(judge.differences()):
                    self._try(context, aim, begin_ms)
        judge.doubted.update(trial.label for trial in found)
        return False

    def _fire(self, aim: Aim, fault: Fault) -> None:
        """Injects the fault if its moment has come."""
        if not self._watch.triggered or not self._scripts[0].in_program:
            return
        call = self._watch.triggered[-1]
        moment: Moment = "during" if call.event == "start" else "replied" if aim.moment == "replied" else call.event
        restarts = aim.kind == FaultKind.KILL_DRIVER
        wait_ms = {
            "during": aim.delay_ms if aim.moment == "during" else math.inf,
            "ran": aim.delay_ms if restarts else 0.0,
            "replied": REPLIED_MS,
        }
        if fault.at_ms is None and clock_ms() >= call.at_ms + wait_ms.get(moment, 0):
            assert self._campaign is not None
            if restarts:
                self._campaign.inject(fault.number, lambda context, kind: self._restart_driver(aim))
                return
            self._campaign.inject(fault.number, functools.partial(_kill, aim=aim, call=call, moment=moment))
            if fault.at_ms is None and moment != "during":
                self._watch.release()
                self._watch.triggered.clear()

    def _restart_driver(self, aim: Aim) -> Injection:
        driver = self._scripts[0]
        made = Injection(_described(aim, aim.moment), [driver.process.pid], clock_ms())
        driver.restart(self._watch.sessions())
        self._watch.release()  # The held call may be that of a detached actor, which lives on.
        return made

    def _converge(self, context: FaultContext) -> None:
        self._phase("converge")
        self._settle(context)

    def _gaps(self) -> list[str]:
        return []  # They are in the check `faults`.

    def _hits(self) -> Check:
        count = sum(fault.at_ms is not None for fault in self.run.faults)
        gaps = [] if any(self._judge.failures()) else aiming.gaps(self._sites, self._injected)
        if not self._sites:
            gaps = [
                "the program ran no task and called no actor" + (" on a node that may be hit" if self._against else "")
            ]
        text = f"{count} of {len(self.run.faults)} planned faults were injected, one in each run"
        if not gaps and not count:
            gaps = ["no fault struck"]
        if self._against:
            gaps.append(SPARED_IN_EXISTING_CLUSTER)
        if gaps:
            return Check("faults", "undecided", NOT_CHECKED + "; ".join(gaps), [text])
        return Check("faults", "held", text)

    def _recoveries(self) -> Check | None:
        """Reports the recovery times without budgets, because budgets are ftray's promises, not the program's."""
        timed = any(fault.recovery_ms is not None for fault in self.run.faults)
        return judging.recoveries(self.suite, self.run) if timed else None


def _pause(name: str, call: int, duration_ms: float = SLOWED_MS) -> Aim:
    return Aim(FaultKind.FREEZE_WORKER, name, call, duration_ms=duration_ms)


def _described(aim: Aim, moment: Moment) -> str:
    """Describes a fault. `moment` is when it hit: a call may end sooner than expected."""
    call = f"call {aim.call} of {aim.name}"
    when = {
        "during": f"while {call} ran",
        "between": f"while {call} ran and before it called {aim.before}",
        "ran": f"after {call} had run and before it replied",
        "replied": f"just after {call}",
    }
    if aim.kind == FaultKind.KILL_DRIVER:
        return f"the driver was killed {when[moment]}, and started again"
    victim = {"worker": "a worker", "actor": "an actor", "node": "a node", "leader": "the leading head"}
    return f"{victim[aim.kind.target]} was killed {when[moment]}"


def _kill(context: FaultContext, kind: FaultKind, aim: Aim, call: Call, moment: Moment) -> Injection:
    node = next((node for node in context.cluster.list_all_nodes() if node.name == call.node), None)
    if kind.target == "leader":
        made = nemeses.inject(context, kind)
    elif node is None:
        raise NoVictimError(EXITED)
    elif kind.target == "node":
        made = nemeses.kill_node(context, Victim(node, workers=[call.pid]))
    else:
        made = nemeses.kill_worker(context, node, {"pid": call.pid, "actor_id": call.actor_id})
    made.victim = _described(aim, moment)
    if (look := made.recovered) is not None and kind.target in ("worker", "node"):
        made.recovered = lambda: (found := look()) and (found[0], "the interrupted task restarted")
    return made
