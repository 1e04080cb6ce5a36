"""A simulated head: the production replica, journal and GCS server on a simulated machine.

Role: shell. The reactor, `RaftHost`, `RaftReplica` and `GcsServer` are the production code, including their
constructors.

A head that cannot simply restart (its disk was emptied or damaged, or it was replaced) is recovered as an operator
would: it joins with an empty disk, as a new member that replaces the old one.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from ftray.base.config import Config
from ftray.base.wire.reactor import Reactor
from ftray.gcs.journal import Journal
from ftray.gcs.raft.errors import ReplicaRefusedError, ReplicaRemovedError
from ftray.gcs.raft.membership import find
from ftray.gcs.raft.replica import RaftReplica
from ftray.gcs.raft.shell import Timing
from ftray.gcs.raft_host import RaftHost
from ftray.gcs.state.errors import GcsError, JournalCorruptError, JournalFailedError, JournalWriteError
from ftray.gcs.state.tables import Result
from property_tests.searches.disk import Disk
from property_tests.searches.heads.checks import Checks
from property_tests.searches.heads.machines import Kernel, ReactorMachine

OPERATOR_MS = 300.0
DIRECTORY = Path("/gcs")


class CheckedReplica(RaftReplica):
    """Reports applied entries and confirmed reads to the checks."""

    applied: Callable[[int, int, bytes], None]
    checks: Checks

    def confirm(self, confirmed: Callable[[bool], None]) -> None:
        known = self.checks.last_applied

        def checked(fresh: bool) -> None:
            engine = self.engine
            if fresh and engine is not None and engine.last_applied < known:
                self.checks.problem(
                    f"{self.endpoint} confirms a fresh read, has applied {engine.last_applied} entries, and {known} "
                    "were applied elsewhere when it was asked"
                )
            confirmed(fresh)

        super().confirm(checked)

    def on_apply(self, index: int, term: int, command: bytes) -> None:
        self.applied(index, term, command)
        super().on_apply(index, term, command)


def make_heads(sim: Kernel, count: int, config: Config, hooks: Hooks) -> list[Head]:
    """Returns the heads of a new cluster, which have not started yet."""
    heads: list[Head] = []
    heads += [Head(sim, f"head{number}", heads, config, hooks) for number in range(count)]
    hooks.checks.heads = heads
    return heads


class Hooks:
    """The world's settings for its heads; tests override them to plant defects."""

    replica: type[CheckedReplica] = CheckedReplica

    def __init__(self, timing: Timing, compact_bytes: int, checks: Checks) -> None:
        self.timing = timing
        self.compact_bytes = compact_bytes
        self.checks = checks

    def identity(self, head: Head) -> bytes | None:
        """The replica id that the head's journal must have; None accepts any."""
        return None


class SimHost(RaftHost):
    """The production host, with the journal on a simulated disk and a replica that is checked."""

    def __init__(self, head: Head, reactor: Reactor) -> None:
        hooks = head.hooks
        # The checks must also see entries applied in the constructor.
        members = {"applied": staticmethod(partial(hooks.checks.applied, head)), "checks": hooks.checks}
        kind = type("Replica", (hooks.replica,), members)

        def replica(journal: Journal, **arguments: Any) -> CheckedReplica:
            head.replica_id = journal.replica_id
            made: CheckedReplica = kind(journal, timing=hooks.timing, compact_bytes=hooks.compact_bytes, **arguments)
            return made

        super().__init__(
            reactor,
            DIRECTORY,
            head.endpoint,
            [each.endpoint for each in head.heads],
            join=head.joining,
            on_failed=head.failed,
            files=head.open_files(),
            replica_id=hooks.identity(head),
            replica_kind=replica,
        )


class Head(ReactorMachine):
    """A machine that runs a `SimHost` on its disk. `heads` has all heads of the cluster, by the time of the start."""

    def __init__(self, sim: Kernel, name: str, heads: Sequence[Head], config: Config, hooks: Hooks) -> None:
        super().__init__(sim, name, config)
        self.heads = heads
        self.hooks = hooks
        self.host: SimHost | None = None
        self.failure: Exception | None = None
        self.joining = False
        self.replica_id = b""
        self.stop_error: BaseException | None = None
        """Why the head has stopped by itself."""
        self.stops: list[BaseException] = []
        self.resigning = False
        self.damaged = False
        """A bit of its journal was flipped."""
        self.may_fail = False
        """A failing sync was planned for it."""

    # --- life ---------------------------------------------------------------------------------------------------------

    def start(self) -> None:
        self.stop_error = None
        self.resigning = False
        super().start()

    def boot(self, reactor: Reactor) -> None:
        self.host = host = SimHost(self, reactor)
        self.hooks.checks.restarted(self)
        if self.damaged:
            self.errors.append("a journal in which a bit was flipped was accepted as valid")
        host.replica.on_change(partial(self.hooks.checks.published, self))
        reactor.listen(self.endpoint, host.accept)
        self.handle(self._operate)

    def crash(self, power: bool = False, why: str = "killed") -> None:
        self.host = self.failure = None
        super().crash(power, why)

    def on_failure(self, error: Exception) -> None:
        if isinstance(error, GcsError) or (isinstance(error, OSError) and (self.disk.full or self.may_fail)):
            self.stop_error = error
            self.stops.append(error)
            self.sim.note(f"{self.name} stops by itself: {type(error).__name__}: {str(error)[:160]}")
        else:
            super().on_failure(error)

    @property
    def lost(self) -> bool:
        """Whether the head must be replaced instead of restarted."""
        return isinstance(self.stop_error, (ReplicaRefusedError, JournalCorruptError, ReplicaRemovedError))

    def empty(self) -> None:
        """Takes a new disk."""
        assert not self.running
        self.sim.note(f"{self.name} has an empty disk now")
        self.disk = Disk(self.disk.rng, self.disk.fsync_ms)
        self.damaged = False

    # --- polls --------------------------------------------------------------------------------------------------------

    def failed(self, error: Exception) -> None:
        """Records that the replica has stopped by itself. The replica's host calls it."""
        self.failure = error

    def after_poll(self) -> None:
        replica = self.replica
        if replica is None:
            return
        if self.failure is not None or replica.stopped is not None:
            raise self.failure or replica.stopped  # type: ignore[misc]
        if self.resigning and replica.resigned:
            replica.close()
            self.crash(why="stopped cleanly")
        self.hooks.checks.checked(self)

    def resign(self) -> None:
        """Begins a graceful stop."""
        host = self.host
        if host is not None and not self.frozen:
            self.sim.note(f"{self.name} stops cleanly")
            self.resigning = True
            self.handle(host.replica.resign)
            self.handle(host.server.wake)

    def compact(self) -> None:
        replica = self.replica
        if replica is not None and not self.frozen:
            self.handle(partial(self._compact, replica))

    def _compact(self, replica: RaftReplica) -> None:
        try:
            replica.begin_compaction()
        except JournalWriteError as error:
            self.sim.note(f"{self.name} could not compact: {error}")
        except JournalFailedError as error:
            # The replica notices at its next write, as a real head does.
            self.sim.note(f"{self.name}: {error}")
            raise

    # --- what an operator does ----------------------------------------------------------------------------------------

    def _operate(self) -> None:
        """Acts as the operator, on the leader: lets a joining head replace the member at its endpoint (`ftray heads
        replace`)."""
        host = self.host
        reactor = self.reactor
        if host is None or reactor is None:
            return
        reactor.call_later(OPERATOR_MS, self._operate)
        replica = host.replica
        if not replica.is_leader:
            return
        for replica_id, endpoint in replica.guests:
            former = max(
                (each for each in replica.members if each.endpoint == endpoint),
                key=lambda each: not each.voter,
                default=None,
            )
            if former is not None and not former.voter:
                replica.remove_head(former.replica_id, self._answered)  # it had begun to join, and lost its disk again
            elif former is not None and former.replica_id != replica_id:
                self.sim.note(f"{self.name}: {endpoint} is to be replaced by its new disk")
                replica.add_head(replica_id, endpoint, self._answered, former.replica_id)
        host.server.wake()

    def _answered(self, result: Result) -> None:
        if not result.ok:
            self.sim.note(f"{self.name}: heads replace: {result.code.value}: {result.message[:100]}")

    @property
    def replica(self) -> RaftReplica | None:
        return None if self.host is None else self.host.replica

    @property
    def member(self) -> bool:
        """Whether, in its own view, it votes and no replacement is in progress."""
        replica = self.replica
        if replica is None:
            return False
        me = find(replica.members, self.replica_id)
        return me is not None and me.voter and len(replica.members) == len(self.heads)

    @property
    def engine(self) -> Any:
        return None if self.replica is None else self.replica.engine

    @property
    def leads(self) -> bool:
        return self.replica is not None and self.replica.is_leader

    def show(self) -> str:
        engine = self.engine
        if self.host is None:
            return f"{self.name}: down{'' if self.stop_error is None else f' ({type(self.stop_error).__name__})'}"
        if engine is None:
            return f"{self.name}: has not joined yet"
        return (
            f"{self.name}: {'leads' if engine.leads else 'follows'} in term {engine.term}, last {engine.last_index}, "
            f"commit {engine.commit_index}, applied {engine.last_applied}{', frozen' if self.frozen else ''}"
        )
