"""One simulated cluster: heads, clients, a fault schedule, and the phases of a run.

Role: shell around the simulated kernel. Production code: the reactor with its handshake; the Raft replica with its
journal, log, elections, snapshots and members; the host with its links to other heads; the GCS server, its watches and
managers; the GCS client; the state machine; node membership. The operator who replaces heads is simulated.

Phases: the heads form a cluster; clients work during faults (safety); the faults end, and the cluster must converge
within `CONVERGE_MS` (liveness); the final state is read and everything is checked.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from ftray.base.config import Config
from ftray.base.wire.reactor import Reactor
from ftray.gcs import compaction
from ftray.gcs.client import GcsClient
from ftray.gcs.raft import flow_control, library, snapshots
from ftray.gcs.raft import log as raft_log
from ftray.gcs.raft.errors import ReplicaRefusedError, ReplicaRemovedError
from ftray.gcs.raft.membership import find
from ftray.gcs.raft.shell import Timing
from ftray.gcs.state import commands as c
from ftray.gcs.state.errors import JournalCorruptError, JournalFailedError, JournalOpenError, JournalWriteError
from ftray.sim.kernel.engine import Event
from property_tests.searches.heads.checks import Checks
from property_tests.searches.heads.clients import (
    DRIVER,
    JOB,
    NODE,
    Client,
    CounterClient,
    Histories,
    NamesClient,
    TableClient,
    WatchClient,
)
from property_tests.searches.heads.faults import KINDS, LEADER, Fault, apply, schedule
from property_tests.searches.heads.head import Head, Hooks, make_heads
from property_tests.searches.heads.machines import Kernel, ReactorMachine
from property_tests.searches.heads.members import Member, MemberFaults
from property_tests.searches.heads.readers import ReaderClient

FORM_MS = 10_000.0
CONVERGE_MS = 40_000.0
STEP_MS = 20.0
MATCH_EVERY = 25
"""Log matching is checked once in this many steps."""
SMALL = (5, 1, 700, 150, 600, 200)
"""The limits of `World` with `Options.small`."""
SMALL_WINDOW_BYTES = 600
RESTART_MS = (50.0, 400.0)


@dataclass(frozen=True)
class Options:
    """A run's parameters, apart from its seed."""

    heads: int = 3
    clients: int = 12
    faults: tuple[str, ...] = tuple(KINDS)
    nodes: int = 3
    """How many nodes register and send heartbeats. If there are several, they fail. Without clients there is one."""
    seconds: float = 6.0
    """The length of the fault phase."""
    pause_ms: float = 180.0
    """A client's mean pause between operations."""
    small: bool = False
    """All limits are small, so that there are many snapshots and messages."""
    schedule: tuple[Fault, ...] | None = None
    """The faults, in place of those that are drawn from the seed."""
    only: tuple[int, ...] | None = None
    """Numbers of the faults that happen; None: all."""


class World:
    """Builds and runs one cluster. `hooks_kind` is for tests that plant defects."""

    def __init__(self, seed: int, options: Options, hooks_kind: type[Hooks] = Hooks) -> None:
        self.options = options
        self.sim = sim = Kernel(seed)
        rng = sim.stream("world")
        self.network = sim.network
        self.network.latency_ms = rng.choice(((0.1, 0.5), (0.2, 2.0), (0.5, 5.0), (1.0, 30.0)))
        self.checks = Checks()
        self.histories = Histories()
        self.damaged: Head | None = None
        """The head with an emptied or damaged disk, until it is replaced."""
        compact_bytes = rng.choice((4_000, 12_000, 1 << 30))
        limits = {
            (raft_log, "KEEP_ENTRIES"): rng.choice((5, 100, raft_log.KEEP_ENTRIES)),
            (library, "BATCH_BYTES"): rng.choice((1, 300, library.BATCH_BYTES)),
            (snapshots, "PART_BYTES"): rng.choice((700, snapshots.PART_BYTES)),
            (compaction, "SLICE_BYTES"): rng.choice((150, 1_000, compaction.SLICE_BYTES)),
            (compaction, "SYNC_BYTES"): rng.choice((600, compaction.SYNC_BYTES)),
            (compaction, "FINISH_BYTES"): rng.choice((200, compaction.FINISH_BYTES)),
        }
        if options.small:
            compact_bytes = 4_000
            limits = {key: min(value, small) for (key, value), small in zip(limits.items(), SMALL)}
            limits[flow_control, "WINDOW_BYTES"] = SMALL_WINDOW_BYTES
        sim.constants = limits  # With small ones, little data needs snapshots and several messages.
        self.network.fragmentation = rng.choice((0.0, 0.0, 0.3))
        hooks = hooks_kind(Timing(), compact_bytes, self.checks)
        self.config = Config(infeasible_timeout_ms=10**9)
        self.heads = make_heads(sim, options.heads, self.config, hooks)
        self.endpoints = [head.endpoint for head in self.heads]
        kinds: list[type[Client]] = [
            TableClient,
            CounterClient,
            TableClient,
            NamesClient,
            WatchClient,
            ReaderClient,
        ]
        self.clients = [kinds[number % len(kinds)](self, f"client{number}") for number in range(options.clients)]
        nodes = options.nodes if options.clients else 1
        self.nodes = [Member(self, f"node{number}", b"node%-12d" % number) for number in range(nodes)]
        self.home = Member(self, "home", NODE)
        """The node of the job's driver. It is never killed."""
        self._node_faults = MemberFaults(self)
        drawn = options.schedule is None
        self.schedule: list[Fault] = (
            schedule(sim.stream("faults"), options.faults, options.heads, options.clients, options.seconds * 1000.0)
            if drawn
            else list(options.schedule or ())
        )
        self.wanted = [each for each in self.schedule if options.only is None or each.number in options.only]
        self.rng = sim.stream("supervisor")
        self.calm = False
        """Faults have ended."""
        self._restarts: dict[str, float] = {}
        self._enders: dict[Event, Callable[[], object]] = {}

    # --- what faults use ----------------------------------------------------------------------------------------------

    def leader_or(self, target: int) -> Head:
        if target == LEADER:
            leaders = [head for head in self.heads if head.leads]
            return max(leaders, key=lambda head: head.engine.term, default=self.heads[0])
        return self.heads[target]

    def restart_at(self, machine: ReactorMachine, delay_ms: float) -> None:
        self._restarts[machine.name] = self.sim.now_ms + delay_ms

    def until(self, delay_ms: float, end: Callable[[], object]) -> None:
        """Schedules a fault's end: after the delay, or when all faults end."""

        def over() -> None:
            if self._enders.pop(event, None) is not None:
                end()

        event = self.sim.later(delay_ms, over)
        self._enders[event] = end

    def may_damage(self, head: Head) -> bool:
        """Whether the cluster can do without that head's disk."""
        if self.damaged is not None or self.calm or len(self.heads) < 3:
            return False
        return any(each.leads for each in self.heads) and self.whole

    @property
    def whole(self) -> bool:
        """Whether every running head sees all heads as committed voters."""
        known = [head for head in self.heads if head.replica is not None]
        return all(
            head.member
            and head.replica is not None
            and head.replica.raft_log.members_index <= head.replica.raft_log.commit
            and {each.replica_id for each in head.replica.members} == {each.replica_id for each in self.heads}
            for head in known
        )

    # --- a run --------------------------------------------------------------------------------------------------------

    def run(self) -> str:
        """Runs all phases. Returns a liveness failure, or "". Safety violations are in `problems`."""
        with self.sim:
            return self._play()

    def _play(self) -> str:
        for head in self.heads:
            head.start()
        self._supervise()
        if not self._run(FORM_MS, lambda: any(head.leads for head in self.heads)):
            return "" if self.problems else f"no leader within {FORM_MS:.0f} ms of the start: {self.show()}"
        stuck = self._prepare()
        if stuck or self.problems:
            return stuck
        for node in self.nodes:
            node.start()
        self._node_faults.begin()
        for client in self.clients:
            client.start()
        begin_ms = self.sim.now_ms
        for fault in self.wanted:
            self.sim.at(begin_ms + fault.at_ms, partial(self._fault, fault))
        self._run(self.options.seconds * 1000.0, None)
        if self.problems or self.errors:
            return ""
        stuck = self._converge()
        if not stuck and not self.problems and not self.errors:
            self.checks.histories(self.histories)
            self.checks.ends(self.heads, self.histories.acknowledged)
        return stuck

    @property
    def problems(self) -> list[str]:
        return self.checks.problems

    @property
    def errors(self) -> list[str]:
        """Unexpected exceptions."""
        return self.sim.errors

    def show(self) -> str:
        heads = "; ".join(head.show() for head in self.heads)
        waiting = [client.name for client in self.clients if client.busy or not client.booted]
        return f"{heads}; clients that wait: {', '.join(waiting) or 'none'}"

    def _run(self, duration_ms: float, done: Callable[[], bool] | None) -> bool:
        """Lets time pass, in steps; stops at a problem. Returns whether `done` came true."""
        end_ms = self.sim.now_ms + duration_ms
        step = 0
        while self.sim.now_ms < end_ms:
            step += 1
            self.sim.run(min(end_ms, self.sim.now_ms + STEP_MS), lambda: bool(self.problems))
            if self.problems or self.histories.problems or self.errors:
                self.problems.extend(self.histories.problems)
                self.histories.problems.clear()
                return False
            if done is not None and done():
                return True
            if step % MATCH_EVERY == 0:
                self.checks.logs(self.heads)
        return False

    def _fault(self, fault: Fault) -> None:
        if not self.calm:
            apply(self, fault)

    def _prepare(self) -> str:
        """The driver's node, and a job, so that actors can be made."""
        self.home.start()
        if not self._run(FORM_MS, lambda: self.home.registered):
            return "" if self.problems else f"the first node did not join: {self.show()}"
        setter = _JobRegistrar(self)
        setter.start()
        if self._run(FORM_MS, lambda: len(setter.answers) == 1):
            setter.crash(why="done")
            return ""
        return "" if self.problems else f"the first commands were not answered: {setter.answers} {self.show()}"

    def _converge(self) -> str:
        """Ends all faults. Returns a liveness failure, or ""."""
        self.sim.note("all faults end")
        self.calm = True
        enders, self._enders = self._enders, {}
        for end in enders.values():
            end()
        for head in self.heads:
            head.disk.full = head.disk.fail_sync = False
            head.disk.crash_in_sync = None
            if head.resigning:
                head.crash(why="it was stopping")
        for client in self.clients:
            client.stopped = True
        self._node_faults.end()
        self._restarts.clear()
        if not self._run(CONVERGE_MS, self._settled):
            return "" if self.problems or self.errors else f"not within {CONVERGE_MS:.0f} ms: {self._unsettled()}"
        readers = [client for client in self.clients if isinstance(client, TableClient)]
        finished: list[int] = []
        for reader in readers[:1]:
            reader.handle(lambda reader=reader: reader.read_all(lambda: finished.append(1)))  # type: ignore[misc]
        if readers and not self._run(CONVERGE_MS, lambda: bool(finished)):
            return "" if self.problems or self.errors else f"the state can't be read: {self.show()}"
        if not self._run(CONVERGE_MS, self._settled):
            return "" if self.problems or self.errors else f"not settled after reads: {self._unsettled()}"
        return ""

    def _settled(self) -> bool:
        return not self._unsettled()

    def _unsettled(self) -> str:
        """Describes a condition that has not converged yet, or ""."""
        engines = [head.engine for head in self.heads]
        if any(engine is None for engine in engines) or not all(head.member for head in self.heads):
            return f"a head has not joined: {self.show()}"
        if sum(engine.leads and engine.own_term_applied for engine in engines) != 1:
            return f"not one leader: {self.show()}"
        if len({(engine.term, engine.last_applied, engine.last_index) for engine in engines}) != 1:
            return f"the heads differ: {self.show()}"
        if any(client.busy or not client.booted for client in self.clients):
            return f"clients wait for answers: {self.show()}"
        state = self.heads[0].replica.state if self.heads[0].replica is not None else None
        assert state is not None
        stuck = self._node_faults.unsettled(state)
        if stuck:
            return f"{stuck}: {self.show()}"
        for client in self.clients:
            missed = client.missed(state)
            if missed:
                return f"the watch of {client.who} was not notified of {missed[:4]}: {self.show()}"
        return ""

    # --- supervision --------------------------------------------------------------------------------------------------

    def _supervise(self) -> None:
        """Acts as init system and operator: restarts ended processes, and replaces lost heads."""
        now_ms = self.sim.now_ms
        for head in self.heads:
            self._check_stop(head)
            if head.running:
                continue
            due_ms = self._restarts.setdefault(head.name, now_ms + self.rng.uniform(*RESTART_MS))
            if now_ms >= due_ms:
                del self._restarts[head.name]
                if head.lost:
                    head.empty()
                    head.joining = True
                head.start()
        for client in self.clients:
            if not client.running and client.life and now_ms >= self._restarts.get(client.name, now_ms):
                self._restarts.pop(client.name, None)
                client.start()
        if self.damaged is not None and self.damaged.running and self.damaged.member and self.whole:
            self.sim.note(f"{self.damaged.name} is replaced")
            self.damaged.joining = False
            self.damaged = None
        self.sim.later(STEP_MS, self._supervise)

    def _check_stop(self, head: Head) -> None:
        """Checks that a head which stopped by itself had a valid reason."""
        while head.stops:
            error = head.stops.pop()
            right = (
                (
                    isinstance(error, (ReplicaRefusedError, JournalCorruptError, ReplicaRemovedError))
                    and self.damaged is head
                )
                or (isinstance(error, JournalFailedError) and head.may_fail)
                or isinstance(error, (JournalWriteError, JournalOpenError, OSError))
            )
            if isinstance(error, ReplicaRemovedError) and self._is_member(head):
                right = False  # a joining head mistook an old table for the current one
            if not right:
                self.checks.problem(f"{head.name} has stopped: {type(error).__name__}: {error}")

    def _is_member(self, head: Head) -> bool:
        """Whether the newest table that any head has names this one, with the disk that it had."""
        logs = [each.replica.raft_log for each in self.heads if each is not head and each.replica is not None]
        newest = max(logs, key=lambda each: each.members_index, default=None)
        return newest is not None and find(newest.members, head.replica_id) is not None


class _JobRegistrar(ReactorMachine):
    """Registers the job that the clients need."""

    def __init__(self, world: World) -> None:
        super().__init__(world.sim, "setter", world.config)
        self._heads = list(world.endpoints)
        self.answers: list[str] = []

    def boot(self, reactor: Reactor) -> None:
        gcs = GcsClient(reactor, self._heads, b"setter")
        gcs.command(c.AddJob(JOB, DRIVER, 1, NODE, "sim", ""), lambda result: self.answers.append(str(result)))
