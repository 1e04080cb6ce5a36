"""Fault triggers: fires a run's faults at their moments, within the program's retry limits, and tells what followed.

Role: shell around the cluster's injector.

Rules
- A task without retries is spared, and no positive limit is exceeded. If its node has to be spared, a fault kills only
  the worker. An actor that cannot restart is not spared: it is a single point of failure.
- Nothing is promised for two losses together. So no node is lost until the cluster has restored the copies and records
  that the previous fault took. Spot nodes that are taken away in groups are the exception, since the head keeps these:
  such a fault waits only for the end of a silence.
- A limit can still be used up later, by the program's own failures. The run then has an *excuse*.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from signal import SIGKILL

import msgspec

from ftray.chaos.aiming import Aim, Moment
from ftray.chaos.checkers.history import counted
from ftray.chaos.faults import Fault
from ftray.chaos.faults import FaultKind as Kind
from ftray.chaos.verdicts.diagnosis import Callee, Hit
from ftray.exceptions import ActorDiedError, WorkerCrashedError
from ftray.owner.tasks.records import TaskRecord
from ftray.sim.cluster.injector import Injector
from ftray.sim.cluster.nodes import Host, SimCluster, features_of
from ftray.sim.kernel.processes import Process
from ftray.sim.kernel.scheduler import sleep
from ftray.sim.user.inside.calls import Call, Calls

DRAIN_DEADLINE = 5
"""Selects the injector's longest deadline."""
GROUP_SIZE_STEP = 8
"""The number whose multiples select the injector's sizes of groups, all with the longest notice."""
WHAT_HAPPENS = {
    Kind.KILL_WORKER: "a worker on {node} died", Kind.KILL_NODE: "{node} died", Kind.POWER_LOSS: "{node} lost power",
    Kind.DRAIN: "{node} was drained", Kind.FREEZE_WORKER: "a worker on {node} froze for {seconds:.1f} s",
    Kind.FREEZE_NODE: "{node} froze for {seconds:.1f} s", Kind.OUTAGE: "{node} was cut off for {seconds:.1f} s",
    Kind.KILL_GROUP: "{node} died", Kind.KILL_NODES: "{node} died",
    Kind.PREEMPT_GROUP: "{node} got a notice of 2 s", Kind.PREEMPT_NODES: "{node} got a notice of 2 s",
}  # fmt: skip
CONSEQUENCES_MAX = 4
RECOVERY_MS = 3_000.0
SILENCE_RECOVERY_MS = 15_000.0


@dataclass
class _Fired:
    fault: Aim
    hit: Hit
    call: Call
    victims: list[Process]
    restarts: dict[str, None] = field(default_factory=dict)
    reruns: Counter[str] = field(default_factory=Counter)
    reconstructed: dict[str, Call] = field(default_factory=dict)
    failures: dict[str, None] = field(default_factory=dict)

    def blamed(self) -> Hit:
        """A reconstructed task is more suspect than an interrupted one that has no side effects."""
        callees = self.hit.callees
        if self.reconstructed and not self.call.has_effects:
            callees = tuple(each for each in callees if each.actor)
        more = [Callee(name, retries=call.retries) for name, call in self.reconstructed.items()]
        return msgspec.structs.replace(self.hit, callees=tuple(dict.fromkeys([*callees, *more])))


def _due(fault: Aim, call: Call, moment: Moment) -> Aim | None:
    """Returns the fault as it fires at this moment of its call, or None if it goes on waiting.

    A seed has only one restart of the driver. So that fires in any attempt, and at the latest before the call replies,
    since the reply may end the program.
    """
    if fault.kind == Kind.KILL_DRIVER:
        fault = replace(fault, again=call.runs > 1)
        if moment == "ran":
            return replace(fault, moment="ran", step=0)
    step = {"write": call.writes, "yield": call.yields}.get(moment, 0)
    awaited = "start" if fault.moment == "during" else fault.moment
    return fault if (awaited, fault.step, fault.again) == (moment, step, call.runs > 1) else None


class FaultTriggers:
    def __init__(
        self,
        cluster: SimCluster,
        injector: Injector,
        faults: Sequence[Aim],
        on_user_process: Callable[[Process], None],
        restart_driver: Callable[[], Process | None],
    ) -> None:
        """`restart_driver` returns the driver that it has killed, or None if the program is not in a session."""
        self._restart_driver = restart_driver
        self.fired: list[_Fired] = []
        self.spared: dict[str, None] = {}
        self.excuse = ""
        self.last_ms = self.recovered_ms = 0.0
        """When the latest fault fired, and when the runtime has had the time to notice all of them."""
        self._audible_ms = 0.0
        """When no fault hides the head from a node any more."""
        self._thaws_ms: list[float] = []
        self._cluster = cluster
        self._sim = cluster.sim
        self._injector = injector
        self.calls = Calls(cluster.sim, on_user_process, self._on_moment, self._on_failed)
        self._waiting = list(faults)
        self._last_run: dict[Call, Process] = {}
        self._actors: dict[bytes, Process] = {}
        """Where each has last run a call."""
        self._deaths: Counter[bytes] = Counter()
        """How often faults have killed each actor."""

    # --- aiming -------------------------------------------------------------------------------------------------------

    def is_aimed_at(self, task_id: bytes) -> bool:
        call = self.calls.by_id.get(task_id)
        return call is not None and any((each.name, each.call) == (call.name, call.number) for each in self._waiting)

    def _on_moment(self, call: Call, moment: Moment, what: str) -> None:
        process = call.process
        assert process is not None
        if moment == "start":
            self._on_start(call, process)
        for planned in [each for each in self._waiting if (each.name, each.call) == (call.name, call.number)]:
            if (fault := _due(planned, call, moment)) is not None:
                self._waiting.remove(planned)
                self._sim.later(fault.delay_ms, partial(self._fire, fault, call, process, what))
                if fault.moment not in ("during", "replied"):
                    sleep(fault.delay_ms / 1000.0)  # The fault comes before the thread's next step.

    def _fire(self, fault: Aim, call: Call, process: Process, what: str) -> None:
        if fault.kind == Kind.KILL_DRIVER:
            self._fire_at_driver(fault, call, what)
            return
        host = next((each for each in self._cluster.nodes if each.machine is process.machine and each.running), None)
        if not process.alive or call.process is not process:
            return
        other = GROUP_SIZE_STEP * (fault.call - 1 + fault.number) if fault.kind.takes_group else DRAIN_DEADLINE
        hosts = [] if host is None else [host]
        if host is not None and fault.kind.takes_group:
            hosts = self._injector.group_of(Fault(fault.kind, other=other), host)
        if fault.kind.target != "worker" and not self._may_lose(hosts, fault.kind):
            if fault.kind.action not in ("kill", "vanish"):
                return
            fault = replace(fault, kind=Kind.KILL_WORKER)
        victims = [process] if fault.kind.target == "worker" else [x for each in hosts for x in each.workers()]
        if fault.kind == Kind.KILL_WORKER and not self._may_kill(process):
            return
        text = f"{self._describe(fault, host, hosts)} {self._when(fault, call, what)}"
        halfway = fault.moment in ("write", "yield", "during") and not call.ran
        hit = Hit(text, self._callees(call, victims), fault.kind.target != "worker", halfway)
        self._record(_Fired(fault, hit, call, victims))
        self._inject(fault, other, process, host, hosts, victims)

    def _fire_at_driver(self, fault: Aim, call: Call, what: str) -> None:
        if (killed := self._restart_driver()) is not None:
            text = f"the driver was killed {self._when(fault, call, what)}, and started again"
            self._record(_Fired(fault, Hit(text, driver=True), call, [killed]))
            self.recovered_ms = max(self.recovered_ms, self.last_ms + RECOVERY_MS)

    def _record(self, fired: _Fired) -> None:
        self.fired.append(fired)
        self.last_ms = self._sim.now_ms
        self._sim.note(f"FAULT {fired.fault.number}: {fired.hit.text}")

    def _inject(
        self, fault: Aim, other: int, process: Process, host: Host | None, hosts: list[Host], victims: list[Process]
    ) -> None:
        """Carries out a fault that has been recorded, and notes until when the cluster may take to recover."""
        if fault.kind == Kind.FREEZE_WORKER:  # Not through the injector, so that the clock may jump during a long one.
            process.freeze()
            self._sim.later(fault.duration_ms, process.thaw)
            self._thaws_ms.append(self.last_ms + fault.duration_ms)
            return
        recovery_ms = RECOVERY_MS if fault.kind.action == "kill" else SILENCE_RECOVERY_MS
        self.recovered_ms = max(self.recovered_ms, self.last_ms + fault.duration_ms + recovery_ms)
        if fault.kind in (Kind.FREEZE_NODE, Kind.OUTAGE):
            self._audible_ms = self.recovered_ms
        self._deaths.update(state.actor_id for x in victims if (state := self.calls.workers.get(x)))
        injected = Fault(fault.kind, other=other, duration_ms=fault.duration_ms)
        self._injector.apply_to(injected, host or self._cluster.home, process)
        if fault.kind.action == "kill" and fault.kind.target != "worker":
            # At once: a worker would outlive its raylet for long enough to reply.
            for each in [x for lost in hosts for x in lost.machine.alive()]:
                each.send_signal(SIGKILL)

    def _describe(self, fault: Aim, host: Host | None, hosts: list[Host]) -> str:
        node = "the driver's node" if host is None else host.name.replace("node", "node ")
        if fault.kind.takes_group and len(hosts) > 1:
            node = f"{len(hosts)} of {len(self._cluster.nodes)} spot nodes at once"
        return WHAT_HAPPENS[fault.kind].format(node=node, seconds=fault.duration_ms / 1000.0)

    def _may_kill(self, worker: Process) -> bool:
        """Whether the program must survive this worker's death. Records the retry limit that spares the worker."""
        if objection := next(self._objections([worker], None), ""):
            self.spared[objection] = None
            return False
        return not self._has_last_copy(worker)

    def _may_lose(self, hosts: Sequence[Host], kind: Kind) -> bool:
        if not hosts or self._sim.now_ms < (self._audible_ms if kind.takes_group else self.recovered_ms):
            return False
        objection = next((text for host in hosts for text in self._objections(host.workers(), host)), "")
        if objection and kind.takes_group:
            self.spared[objection] = None
        others = (each for each in self._cluster.hosts if each not in hosts)
        return not objection and (not self.fired or self._held_state(hosts) <= self._held_state(others))

    def _held_state(self, hosts: Iterable[Host]) -> set[bytes]:
        """The durable actors of whose state these nodes have a copy."""
        replicas = [features_of(node).state_replica for host in hosts if (node := host.running) is not None]
        return {key for replica in filter(None, replicas) for key, copy in replica.copies.items() if copy.parts}

    def _has_last_copy(self, process: Process) -> bool:
        """Whether a worker may have the only record of something, because a lost node had the other."""
        if self._sim.now_ms >= self.recovered_ms or not any(each.hit.node for each in self.fired):
            return False
        state = self.calls.workers[process]
        core = dict(self._cluster.cores()).get(process)
        if state.creation is not None and state.creation.durable:
            return state.actor_id not in self._held_state(self._cluster.hosts)
        return core is not None and bool(core.runtime.table.borrowers())

    def _objections(self, victims: Sequence[Process], host: Host | None) -> Iterator[str]:
        """Why these workers must not die now. With them, `host` would lose its stored results."""
        yield from self._exhausted_actors(victims)
        yield from self._exhausted_tasks(victims)
        if host is not None:
            for call in self.calls.by_id.values():
                ran_there = call.process is not None and call.process.machine is host.machine
                if ran_there and not call.actor and 0 <= call.retries < call.runs:
                    yield _limit(call)

    def _exhausted_actors(self, victims: Sequence[Process]) -> Iterator[str]:
        """The limits that the actors in these workers have used up."""
        for process in victims:
            state = self.calls.workers.get(process)
            if state is not None and (actor := state.creation) is not None:
                if 0 < actor.max_restarts <= state.incarnation:
                    yield f"`{actor.class_name}` once its max_restarts={actor.max_restarts} was used up"
                if 0 < actor.max_task_retries <= self._deaths[state.actor_id]:
                    yield f"`{actor.class_name}` once its max_task_retries={actor.max_task_retries} was used up"

    def _exhausted_tasks(self, victims: Sequence[Process]) -> Iterator[str]:
        """The limits of the running tasks without retries that these workers execute or own."""
        cores = dict(self._cluster.cores())
        workers = {cores[each].runtime.worker_id for each in victims if each in cores}
        for process, core in cores.items():
            leases = [
                x for x in core.submitter.dispatcher.leases.values() if x.worker_id in workers or process in victims
            ]
            for task in (task for lease in leases for task in lease.inflight.values()):
                if not task.retries_left and (call := self.calls.by_id.get(task.task_id)) is not None:
                    yield _limit(call)

    def _callees(self, aimed: Call, victims: Sequence[Process]) -> tuple[Callee, ...]:
        found: dict[str, Callee] = {}
        for process in sorted(victims, key=lambda each: each is not aimed.process):
            state = self.calls.workers.get(process)
            calls = [aimed] * (process is aimed.process) + self.calls.running_in(process)
            if state is not None and (actor := state.creation) is not None:
                retries = calls[0].retries if calls else actor.max_task_retries
                callee = Callee(actor.class_name, True, retries, actor.max_restarts, actor.durable)
                found.setdefault(callee.name, callee)
            else:
                for call in calls:
                    found.setdefault(call.name, Callee(call.name, retries=call.retries))
        return tuple(found.values())

    def _when(self, fault: Aim, call: Call, what: str) -> str:
        name = f"`{call.name}`"
        if fault.moment == "replied" or (fault.moment == "during" and call.ran):
            text = f"after {name} had returned"
        else:
            text = {
                "start": f"just before {name} ran",
                "ran": f"after {name} had run and before it replied",
                "write": f"in {name}, {what}",
                "yield": f"after {name} had yielded {counted(call.yields, 'item')}",
                "during": f"{(self._sim.now_ms - call.started_ms) / 1000.0:.4g} s into {name}",
            }[fault.moment]
        return f"{text} ({'the retry of ' * fault.again}call {call.number})"

    # --- consequences -------------------------------------------------------------------------------------------------

    def _cause(self, process: Process | None) -> _Fired | None:
        """The latest fault that hit a process, or its node."""
        for fired in reversed(self.fired) if process is not None else ():
            machines = [each.machine for each in fired.victims] * fired.hit.node
            if process in fired.victims or (process and process.machine in machines):
                return fired
        return None

    def _on_start(self, call: Call, process: Process) -> None:
        state = self.calls.workers[process]
        if (actor := state.creation) is not None:
            earlier = self._actors.get(state.actor_id, process)
            self._actors[state.actor_id] = process
            if earlier is not process and (cause := self._cause(earlier)) is not None:
                how = "with its saved state" if actor.durable else "from `__init__`, without its state"
                cause.restarts[f"`{actor.class_name}` restarted {how}"] = None
        if (cause := self._cause(self._last_run.get(call))) is not None:
            if call.answered and not call.actor:
                cause.reconstructed[call.name] = call
            else:
                cause.reruns[call.name] += 1
        self._last_run[call] = process

    def _on_failed(self, task: TaskRecord, error: object) -> None:
        call = self.calls.by_id.get(task.task_id)
        if call is None or not self.fired or task.cancelled:
            return
        if isinstance(error, BaseException):
            self.fired[-1].failures[f"`{call.name}` failed with {type(error).__name__}"] = None
        if call.actor:
            state = self.calls.workers.get(self._actors.get(task.actor.actor_id))  # type: ignore[arg-type]
            if isinstance(error, ActorDiedError) and state and state.creation and self._deaths[state.actor_id]:
                if 0 < state.creation.max_restarts <= state.incarnation:
                    self.excuse = f"`{state.creation.class_name}` had used up its restarts"
        elif isinstance(error, WorkerCrashedError) or (
            task.options.retry_exceptions and not task.retries_left and any(call is each.call for each in self.fired)
        ):
            self.excuse = f"`{call.name}` had used up its retries"

    def thaws_ms(self) -> list[float]:
        """When the workers that are frozen will go on."""
        return [each for each in self._thaws_ms if each > self._sim.now_ms]

    def story(self) -> list[str]:
        """One line for each fault."""
        lines = []
        for fired in self.fired:
            reruns = [
                f"`{name}` ran again" if n == 1 else f"{n} calls of `{name}` ran again"
                for name, n in fired.reruns.items()
            ]
            reruns[:0] = [f"`{name}` ran again to reconstruct a lost result" for name in fired.reconstructed]
            lines.append("; ".join([fired.hit.text, *[*fired.restarts, *reruns, *fired.failures][:CONSEQUENCES_MAX]]))
        return lines


def _limit(call: Call) -> str:
    return f"`{call.name}`" + (
        f" once its max_retries={call.retries} was used up" if call.retries else ", which has max_retries=0"
    )
