"""Heads and their clients on slow networks and disks, through outages, and behind aliases; in virtual time."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from typing import Any, NamedTuple

import pytest

from ftray.base.config import Config
from ftray.gcs.client import GcsClient
from ftray.gcs.raft.shell import Timing
from ftray.gcs.replica import SingleReplica
from ftray.gcs.server import GcsServer
from ftray.gcs.state.commands import KvPut
from ftray.gcs.state.tables import Result, Table, kv_key
from property_tests.searches.disk import SimFiles
from property_tests.searches.heads.checks import Checks
from property_tests.searches.heads.faults import Fault
from property_tests.searches.heads.head import Head, Hooks, make_heads
from property_tests.searches.heads.machines import CLUSTER, PORT, Kernel, ReactorMachine
from property_tests.searches.heads.network import between
from property_tests.searches.heads.runner import run_seed
from property_tests.searches.heads.world import Options
from property_tests.searches.search import LIVENESS

pytestmark = pytest.mark.heavy

COMPACT_BYTES = 1_500
"""Small, but more than a compacted journal: a compaction that begins as another one ends waits for that one's sync."""


class Lag(NamedTuple):
    round_trip_ms: float = 0.0
    sync_ms: float = 0.0
    loss: float = 0.0

    @property
    def failover_ms(self) -> float:
        """Three election timeouts, and the round trips and syncs of an election, a connection and a write."""
        return 1_200.0 + 12 * self.round_trip_ms + 8 * self.sync_ms + 60_000 * self.loss


FAR = Lag(150.0)
THROTTLED = Lag(0.0, 500.0)
BOTH = Lag(150.0, 500.0)
LOSSY = Lag(loss=0.1)
FAILURES: dict[str, Callable[[Head], None]] = {
    "kill": Head.crash, "freeze": Head.freeze, "power": lambda head: head.crash(power=True),
}  # fmt: skip


class SingleHead(ReactorMachine):
    """A head that was started without `--heads`."""

    def boot(self, reactor: Any) -> None:
        files = self.open_files()
        self.replica = SingleReplica("/gcs", CLUSTER, compact_bytes=COMPACT_BYTES, now_ms=reactor.now_ms, files=files)
        reactor.listen(self.endpoint, GcsServer(reactor, self.replica, reactor.config).accept)

    def crash(self, power: bool = False, why: str = "killed") -> None:
        self.disk.lose_power()
        super().crash(power, why)


class Writer(ReactorMachine):
    """A raylet's GCS client."""

    def __init__(self, sim: Kernel, endpoints: list[str]) -> None:
        super().__init__(sim, f"writer{len(sim.machines)}", Config())
        self.endpoints = endpoints
        self.results: list[Result] = []

    def boot(self, reactor: Any) -> None:
        self.gcs = GcsClient(reactor, self.endpoints, reactor.draw(16), reactor.draw(16))

    def put(self, again: bool = False) -> None:
        def done(result: Result) -> None:
            assert result.ok, result
            self.results.append(result)
            if again:
                self.put(again)

        self.gcs.command(KvPut(self.name, b"%d" % len(self.results), b"v", False), done)


class Cluster:
    """`heads` Raft heads, or a `SingleHead` for 0."""

    def __init__(self, stack: ExitStack, seed: int = 0, heads: int = 3, lag: Lag | None = None) -> None:
        self.sim = stack.enter_context(Kernel(seed))
        self.network = self.sim.network
        self.checks = Checks()
        hooks = Hooks(Timing(), COMPACT_BYTES, self.checks)
        self.heads: list[Any] = make_heads(self.sim, heads, Config(), hooks) or [SingleHead(self.sim, "head", Config())]
        self.set_lag(lag or Lag())
        for head in self.heads:
            head.start()
        self.writer = self.add_writer()
        self.write_ms()

    def add_writer(self, *endpoints: str) -> Writer:
        writer = Writer(self.sim, list(endpoints) or [head.endpoint for head in self.heads])
        writer.start()
        return writer

    def add_load(self) -> list[Writer]:
        writers = [self.add_writer() for _ in range(3)]
        for writer in writers:
            writer.handle(lambda writer=writer: writer.put(again=True))
            self.run(170.0)
        return writers

    def set_lag(self, lag: Lag, *only: Head) -> None:
        heads = only or self.heads
        self.network.latencies = [(head, lag.round_trip_ms) for head in heads]
        self.network.losses = [(head, lag.loss) for head in heads]
        for head in heads:
            head.disk.throttles_ms = [lag.sync_ms]

    @property
    def leader(self) -> Any:
        self.run(20_000.0, lambda: any(head.leads for head in self.heads))
        return max((head for head in self.heads if head.leads), key=lambda head: head.engine.term)

    def run(self, duration_ms: float, done: Callable[[], Any] | None = None) -> None:
        assert self.sim.run(self.sim.now_ms + duration_ms, done) or done is None, "\n".join(self.sim.log)
        assert not self.checks.problems
        assert not self.sim.errors

    def write_ms(self) -> float:
        began_ms = self.sim.now_ms
        count = len(self.writer.results)
        self.writer.handle(self.writer.put)
        self.run(30_000.0, lambda: len(self.writer.results) > count)
        return self.sim.now_ms - began_ms


NewCluster = Callable[..., Cluster]


@pytest.fixture
def new_cluster() -> Iterator[NewCluster]:
    """Makes a cluster, whose kernel lasts until the end of the test."""
    with ExitStack() as stack:
        yield partial(Cluster, stack)


def failover_ms(new_cluster: NewCluster, seed: int, lag: Lag, failure: str, sudden: bool, heads: int = 3) -> float:
    cluster = new_cluster(seed, heads, None if sudden else lag)
    cluster.run(1_500.0)
    leader = cluster.leader
    cluster.set_lag(lag)
    FAILURES[failure](leader)
    return cluster.write_ms()


@pytest.mark.parametrize("sudden", [False, True])
@pytest.mark.parametrize("failure", FAILURES)
@pytest.mark.parametrize("lag", [FAR, THROTTLED, BOTH, LOSSY, Lag(600.0)], ids=str)
def test_slow_heads_form_a_cluster_and_fail_over(new_cluster: NewCluster, lag: Lag, failure: str, sudden: bool) -> None:
    assert failover_ms(new_cluster, 1, lag, failure, sudden) < lag.failover_ms


@pytest.mark.parametrize("seed", range(5))
def test_distant_heads_do_not_split_the_vote(new_cluster: NewCluster, seed: int) -> None:
    cluster = new_cluster(seed, lag=FAR)
    term = cluster.leader.engine.term
    cluster.leader.crash()
    assert cluster.leader.engine.term == term + 1


@pytest.mark.parametrize("which", ["all", "leader", "follower"])
def test_the_leader_stays_when_slowness_starts_and_ends(new_cluster: NewCluster, which: str) -> None:
    cluster = new_cluster()
    cluster.run(1_500.0)
    leader = cluster.leader
    term = cluster.leader.engine.term
    follower = next(head for head in cluster.heads if head is not leader)
    cluster.set_lag(BOTH, *{"all": [], "leader": [leader], "follower": [follower]}[which])
    assert max(cluster.write_ms() for _ in range(4)) < (50.0 if which == "follower" else 3_500.0)
    cluster.set_lag(Lag())
    cluster.run(2_000.0)
    assert cluster.write_ms() < 20.0 and cluster.leader.engine.term == term


@pytest.mark.parametrize(("failure", "limit_ms"), [("kill", 50.0), ("freeze", 600.0)])
def test_failover_is_fast_again_after_slowness(new_cluster: NewCluster, failure: str, limit_ms: float) -> None:
    cluster = new_cluster(lag=BOTH)
    cluster.set_lag(Lag())
    cluster.run(3_000.0)
    cluster.write_ms()
    FAILURES[failure](cluster.leader)
    assert cluster.write_ms() < limit_ms


def test_a_lossy_network_causes_few_elections(new_cluster: NewCluster) -> None:
    cluster = new_cluster(lag=LOSSY)
    cluster.run(40_000.0)
    assert cluster.leader.engine.term <= 3


def test_leadership_is_transferred_between_slow_heads(new_cluster: NewCluster) -> None:
    cluster = new_cluster(lag=BOTH)
    cluster.add_load()
    leader = cluster.leader
    results = []
    successor = next(head for head in cluster.heads if head is not leader)
    leader.handle(partial(leader.replica.transfer_leadership, successor.replica_id, results.append))
    cluster.run(10_000.0, lambda: results)
    assert results[0].ok and cluster.leader is successor


def test_a_leader_whose_disk_hangs_is_replaced(new_cluster: NewCluster) -> None:
    cluster = new_cluster()
    cluster.run(1_500.0)
    cluster.set_lag(Lag(sync_ms=60_000.0), cluster.leader)
    assert cluster.write_ms() < 3_500.0


@pytest.mark.parametrize("heads", [0, 1, 3])
def test_slow_syncs_and_compactions_do_not_block_the_loop(
    new_cluster: NewCluster, heads: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = new_cluster(heads=heads, lag=THROTTLED)
    journals = list(cluster.heads[0].disk.durable_names.values())
    for name in ("fdatasync", "sync_directory"):
        monkeypatch.setattr(SimFiles, name, lambda *_: pytest.fail("a sync on the loop"))
    writers = cluster.add_load()
    cluster.run(12_000.0)
    assert all(len(writer.results) >= 4 for writer in writers)
    assert not set(journals) & set(cluster.heads[0].disk.durable_names.values()), "no compaction has finished"


@pytest.mark.parametrize("heads", [0, 1, 3])
def test_a_fresh_read_waits_for_the_write_before_it(new_cluster: NewCluster, heads: int) -> None:
    cluster = new_cluster(heads=heads, lag=THROTTLED)
    cluster.add_load()
    writer = cluster.writer
    records = []
    writer.handle(writer.put)
    writer.handle(lambda: writer.gcs.read(Table.KV, kv_key(writer.name, b"1"), records.append))
    cluster.run(5_000.0, lambda: records)
    assert records[0] is not None


@pytest.mark.parametrize("heads", [0, 1, 3])
def test_acknowledged_writes_survive_power_losses_during_background_syncs(new_cluster: NewCluster, heads: int) -> None:
    cluster = new_cluster(heads=heads, lag=Lag(sync_ms=40.0))
    writers = cluster.add_load()
    for number in range(8):
        cluster.run(13.0 * number)
        cluster.write_ms()
        for head in cluster.heads:
            head.crash(power=True)
            head.start()
    cluster.write_ms()
    state = (cluster.leader if heads else cluster.heads[0]).replica.state
    for writer in (cluster.writer, *writers):
        assert writer.results and all(state.kv_get(writer.name, b"%d" % key) for key in range(len(writer.results)))


def reconnect_ms(new_cluster: NewCluster, seed: int, heads: int, everyone: bool, outage_ms: float) -> float:
    cluster = new_cluster(seed, heads)
    machines = cluster.sim.machines
    cut = between(machines if everyone else [cluster.writer], machines)
    cluster.network.cut(cut)
    cluster.run(outage_ms)
    ends = [link.sock.endpoint for link in cluster.writer.reactor.links.values()]
    backed_off_ms = cluster.sim.now_ms + outage_ms
    cluster.network.hold(lambda end: backed_off_ms if end.peer in ends else 0.0, 0.0)  # TCP has backed off
    cluster.network.heal(cut, broken=everyone and heads > 0)
    return cluster.write_ms()


@pytest.mark.parametrize("outage_ms", [8_000.0, 45_000.0])
@pytest.mark.parametrize(("heads", "everyone"), [(0, True), (3, False), (3, True)])
def test_a_raylet_is_served_within_a_second_after_an_outage(
    new_cluster: NewCluster, heads: int, everyone: bool, outage_ms: float
) -> None:
    assert reconnect_ms(new_cluster, 0, heads, everyone, outage_ms) < 1_000.0


@pytest.mark.parametrize("balanced", [False, True])
@pytest.mark.parametrize("heads", [0, 1, 3])
def test_a_client_that_reaches_heads_only_through_aliases_follows_the_leader(
    new_cluster: NewCluster, heads: int, balanced: bool
) -> None:
    cluster = new_cluster(heads=heads)
    forwarded = {f"198.19.0.{number}": [head] for number, head in enumerate(cluster.heads, 1)}
    cluster.network.aliases = {"198.19.0.1": list(cluster.heads)} if balanced else forwarded
    aliases = [f"tcp:{address}:{PORT}" for address in cluster.network.aliases]
    cluster.writer = cluster.add_writer(*aliases)
    cluster.network.behind_nat.add(cluster.writer)
    for _ in range(5):
        assert cluster.write_ms() < 2_000.0
        leader = cluster.leader if heads else cluster.heads[0]
        leader.crash()
        cluster.run(300.0)
        leader.start()
    assert set(aliases) <= set(cluster.writer.gcs.endpoints)
    assert set(cluster.writer.gcs.heads) == {head.endpoint for head in cluster.heads if heads}


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_random_lag_stalls_no_write(seed: int) -> None:
    outcome = run_seed(seed, Options(faults=("lag",), seconds=30.0, clients=6, nodes=1))
    assert outcome.ok, outcome


@pytest.mark.slow
def test_the_simulator_reports_a_cluster_that_lag_stalls(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("ftray.gcs.raft.timeouts.Timeouts.step_down_ms", lambda timeouts, now_ms: 110.0)
    latency = Fault(0, 0.0, "latency", 0, 0, 3_000.0, 1.0, True)
    outcomes = (run_seed(seed, Options(schedule=(latency,), seconds=25.0, clients=2, nodes=1)) for seed in range(4))
    assert any(outcome.kind == LIVENESS and "a write at" in outcome.message for outcome in outcomes)
