"""Drains that race with readers, replies and other faults."""

from __future__ import annotations

import time

import pytest
from support.aimed_faults import Partition, isolation_of, time_out_connections
from support.processes import wait_for_file, wait_until
from support.simulation import TIMEOUT_S, simulated

import ftray
from ftray.exceptions import ActorDiedError
from ftray.sim.kernel.scheduler import running
from property_tests.searches.cluster.scenario import Fault

pytestmark = pytest.mark.heavy

SIZE = 200_000
A = {"resources": {"a": 1}}
B = {"resources": {"b": 1}}


def primaries(host):
    return len(list(host.node.raylet.store.primaries()))


def keep_busy(path):
    """Starts a task that keeps node `a` from finishing its drain until `path` exists."""
    started = path.with_name("started")

    @ftray.remote(**A)
    def hold():
        started.touch()
        wait_for_file(path, TIMEOUT_S)

    ref = hold.remote()
    wait_for_file(started, TIMEOUT_S)
    return ref


@simulated(nodes=0, seeds=range(2))
def test_a_reference_that_names_the_former_node_of_an_owner_does_not_tie_its_objects_to_that_node(cluster, tmp_path):
    a = cluster.add_node(resources={"a": 9})
    _ = cluster.add_node(resources={"b": 9})
    busy = keep_busy(tmp_path / "go")

    @ftray.remote(**A)
    def put_some():
        return [ftray.put(bytes(SIZE)) for _ in range(4)]

    refs = ftray.get(put_some.remote())
    ftray.wait(refs, num_returns=4, fetch_local=False)
    cluster.begin_drain(a)
    wait_until(lambda: not primaries(a), TIMEOUT_S, "the objects have moved")
    measure = ftray.remote(**B)(lambda refs: sum(map(len, ftray.get(refs))))
    assert sum(map(len, ftray.get(refs))) == ftray.get(measure.remote(refs)) == 4 * SIZE
    (tmp_path / "go").touch()
    ftray.get(busy)
    cluster.wait_for_exit(a)
    time.sleep(1.0)
    assert sum(map(len, ftray.get(refs))) == ftray.get(measure.remote(refs)) == 4 * SIZE


def cut(cluster, source, target):
    """Holds back all packets in one direction. Returns the function that ends this."""
    network = cluster.world.cluster.network
    directions = [(source.machine, target.machine)]
    network.cut(directions)
    return lambda: network.heal(directions)


@simulated(nodes=0)
def test_a_moved_result_is_freed_although_its_owner_never_heard_of_it(cluster, tmp_path):
    a = cluster.add_node(resources={"a": 9})
    b = cluster.add_node(resources={"b": 9})

    @ftray.remote(num_returns=4, **A)
    def results():
        (tmp_path / "started").touch()
        wait_for_file(tmp_path / "go", TIMEOUT_S)
        for _ in range(4):
            yield bytes(SIZE)

    refs = results.remote()
    wait_for_file(tmp_path / "started", TIMEOUT_S)
    cluster.begin_drain(a)
    cut(cluster, a, cluster.world.cluster.home)
    (tmp_path / "go").touch()
    wait_until(lambda: primaries(b) >= 2, TIMEOUT_S, "results have moved")
    cluster.kill_node(a)
    cluster.add_node(resources={"a": 9})
    ftray.wait(refs, num_returns=4, fetch_local=False)
    del refs
    wait_until(lambda: not primaries(b), TIMEOUT_S, "they are freed")


@simulated(nodes=0, seeds=range(4), driver_on_head=False)
def test_items_that_move_before_their_owner_knows_them_are_kept(cluster, tmp_path):
    a = cluster.add_node(resources={"a": 9})

    @ftray.remote(max_retries=0, **A)
    def items():
        (tmp_path / "started").touch()
        wait_for_file(tmp_path / "go", TIMEOUT_S)
        for _ in range(4):
            yield bytes(SIZE)

    stream = items.remote()
    wait_for_file(tmp_path / "started", TIMEOUT_S)
    cluster.begin_drain(a)
    cluster.world.sim.later(50.0, (tmp_path / "go").touch)
    cluster.world.inject(Fault("freeze_worker", duration_ms=500.0, flag=True, target=0))
    cluster.wait_for_exit(a)
    assert [len(ftray.get(ref)) for ref in stream] == [SIZE] * 4


@ftray.remote(**A)
def lend(seconds):
    """Returns references to a value and to the result of a task that takes so long on node `b`."""
    return ftray.put("ready"), ftray.remote(**B)(lambda: time.sleep(seconds) or "made").remote()


def successors(cluster):
    return [core for _, core in cluster.world.cluster.cores() if core.runtime.is_successor]


@pytest.mark.parametrize(
    ("cut_from", "after_s", "ending"), [("heads", 0, "stop_node"), ("all", 0, "stop_node"), ("heads", 2, "kill_node")]
)
@simulated(nodes=2, stable=True)
def test_an_owners_objects_survive_a_record_replica_that_is_about_to_be_declared_dead(
    cluster, cut_from, after_s, ending
):
    a = cluster.add_node(resources={"a": 9})
    (ref,) = ftray.get(ftray.remote(**A)(lambda: [ftray.put(bytes(1_000))]).remote())
    records = a.node.features.succession.logic.records
    wait_until(lambda: records.is_protected, TIMEOUT_S, "the records have a replica")
    hosts = cluster.world.cluster
    (replica,) = (x for x in hosts.hosts if x.node.raylet.info.node_id == records.replica)
    if cut_from == "heads":
        Partition(cluster, [replica], hosts.heads, both_ways=True).begin()
    else:
        isolation_of(cluster, replica).begin()
    time.sleep(after_s)
    getattr(cluster, ending)(a)
    wait_until(lambda: sum(not x["Alive"] for x in ftray.nodes()) == 2, TIMEOUT_S, "both nodes are dead")
    cluster.kill_node(replica)
    assert ftray.get(ftray.remote(lambda refs: len(ftray.get(refs[0]))).remote([ref])) == 1_000


@pytest.mark.parametrize("after_s", [0, 2])
@simulated(nodes=1, stable=True, seeds=range(2))
def test_a_drain_moves_an_owners_large_objects_although_the_node_of_their_copies_is_silent(cluster, after_s):
    (stable,) = cluster.nodes
    cluster.labels = {"ray.io/market-type": "spot"}
    a = cluster.add_node(resources={"a": 9})
    (ref,) = ftray.get(ftray.remote(**A)(lambda: [ftray.put(bytes(SIZE))]).remote())
    assert primaries(stable) == 1
    cluster.add_node()
    isolation_of(cluster, stable).begin()
    time.sleep(after_s)
    cluster.stop_node(a)
    cluster.kill_node(stable)
    assert ftray.get(ref) == bytes(SIZE)


@simulated(nodes=1, stable=True, seeds=range(3))
def test_records_go_from_a_stable_node_that_is_cut_off_to_another_stable_one(cluster):
    (stable,) = cluster.nodes
    cluster.labels = {"ray.io/market-type": "spot"}
    spots = [cluster.add_node(resources={name: 9}) for name in "abcd"]
    (ref,) = ftray.get(ftray.remote(**A)(lambda: [ftray.put(bytes(SIZE // 100))]).remote())
    Partition(cluster, [stable], cluster.world.cluster.heads, both_ways=True).begin()
    time.sleep(2.0)
    for each in spots:
        cluster.kill_node(each)
    wait_until(lambda: sum(x["Alive"] for x in ftray.nodes()) == 1, TIMEOUT_S, "only the head lives")
    cluster.add_node()
    assert ftray.get(ftray.remote(lambda refs: len(ftray.get(refs[0]))).remote([ref])) == SIZE // 100


@simulated(nodes=0, settings={"owner_fate_sharing": 1}, stable=True)
def test_a_successor_that_starts_after_its_holders_gave_up_on_it_ends(cluster):
    a = cluster.add_node(resources={"a": 9})
    b = cluster.add_node(resources={"b": 9})
    ballast = ftray.put(bytes(8 << 20))  # The successor goes to the node with the emptiest store.
    refs = ftray.get(lend.remote(0.0))
    ftray.wait(list(refs), num_returns=2)
    time.sleep(1.0)
    (fork_server,) = b.process.children.values()
    fork_server.freeze()
    cluster.begin_drain(a)
    wait_until(b.node.features.succession.owners.pending, TIMEOUT_S, "a successor is requested")
    cluster.kill_node(a)
    time.sleep(0.1)
    fork_server.thaw()
    del ballast
    time.sleep(1.0)
    assert any("node1" in line and "a successor has taken over" in line for line in cluster.world.sim.log)
    assert not successors(cluster)


@simulated(nodes=0)
def test_an_actor_that_is_interrupted_waits_briefly_for_results_that_it_has_lent(cluster):
    a = cluster.add_node(resources={"a": 9})
    _ = cluster.add_node(resources={"b": 9})

    @ftray.remote(**A)
    class Lender:
        def lend(self):
            nap = ftray.remote(**B)(time.sleep)
            return nap.remote(0.3), nap.remote(5.0)

    lender = Lender.remote()
    short, long = ftray.get(lender.lend.remote())
    cluster.drain(a, deadline_s=0.0)
    assert ftray.get(short) is None
    assert ftray.get(long) is None  # its successor has run it again


@pytest.mark.parametrize("how", ["sigterm", "drain"])
@simulated(nodes=0)
def test_a_slow_submitted_task_does_not_cost_an_idle_owner_its_other_objects(cluster, how):
    a = cluster.add_node(resources={"a": 9})
    _ = cluster.add_node(resources={"b": 9})
    ready, slow = ftray.get(lend.remote(1000.0))
    if how == "sigterm":
        assert cluster.stop_node(a) == 0
    else:
        cluster.drain(a, deadline_s=1.0)
    assert ftray.get(ready) == "ready"
    assert ftray.wait([slow], timeout=5.0)[0] == []  # it runs again


@simulated(cpus=1, latency_ms=5.0)
def test_the_last_reply_of_a_worker_does_not_overtake_one_that_waits_for_a_registration(cluster, tmp_path):
    @ftray.remote
    def echo(name, value=None):
        with open(tmp_path / name, "a") as file:
            file.write("x")
        return value

    ftray.get([echo.remote("warm") for _ in range(20)])
    ftray.get([echo.remote("first", [ftray.put(1)]), echo.options(max_calls=1).remote("last")])
    assert (tmp_path / "first").read_text() == "x"


@simulated(nodes=0)
def test_a_fenced_node_frees_the_objects_of_owners_that_only_called_its_actors(cluster):
    a = cluster.add_node(resources={"a": 9})

    @ftray.remote(max_restarts=-1, **A)
    class Maker:
        def make(self):
            return bytes(SIZE)

    maker = Maker.remote()
    ref = maker.make.remote()
    ftray.wait([ref], fetch_local=False)
    cluster.add_node(resources={"a": 9})
    cluster.world.inject(Fault("outage", target=0, duration_ms=14_000.0))
    wait_until(lambda: a.node.membership.incarnation > 1, TIMEOUT_S, "the node is fenced")
    assert not primaries(a)


@pytest.mark.parametrize("max_concurrency", [1, 2])
@simulated(nodes=0)
def test_an_actor_that_exits_while_it_is_asked_to_move_is_not_restarted(cluster, tmp_path, max_concurrency):
    a = cluster.add_node(resources={"a": 9})

    @ftray.remote(max_restarts=-1, max_concurrency=max_concurrency, **A)
    class Quitter:
        def quit(self):
            (tmp_path / "started").touch()
            time.sleep(0.5)
            ftray.exit_actor()

        def ping(self):
            pass

    actor = Quitter.remote()
    actor.quit.remote()
    wait_for_file(tmp_path / "started", TIMEOUT_S)
    cluster.add_node(resources={"a": 9})
    cluster.drain(a)
    with pytest.raises(ActorDiedError, match="exit_actor"):
        ftray.get(actor.ping.remote())


@pytest.mark.parametrize("deadline_s", [1.0, 60.0])
@simulated(nodes=0)
def test_cancelled_calls_do_not_follow_an_actor_that_moves(cluster, tmp_path, deadline_s):
    @ftray.remote(resources={"place": 1}, max_restarts=1, max_task_retries=1, max_concurrency=2)
    class Slow:
        def run(self, name):
            with (tmp_path / "runs").open("a") as file:
                file.write(name)
            time.sleep(5)

    host = cluster.add_node(2, {"place": 1})
    actor = Slow.remote()
    refs = [actor.run.remote(name) for name in "rrq"]
    wait_until(lambda: (tmp_path / "runs").exists(), TIMEOUT_S, "the calls start")
    cluster.add_node(2, {"place": 1})
    cluster.begin_drain(host, deadline_s)
    time.sleep(0.5)
    ftray.cancel(refs)
    cluster.wait_for_exit(host)
    for ref in refs:
        with pytest.raises(ftray.exceptions.TaskCancelledError):
            ftray.get(ref)
    assert (tmp_path / "runs").read_text() == "rr"


@pytest.mark.parametrize("yields", [False, True])
@simulated(nodes=0, seeds=range(2), driver_on_head=False)
def test_a_successor_releases_the_references_in_a_reply_that_the_network_has_lost(cluster, tmp_path, yields):
    a = cluster.add_node(resources={"a": 9})
    partition = isolation_of(cluster, cluster.world.cluster.home)

    def put_one():
        (tmp_path / "started").touch()
        wait_for_file(tmp_path / "go", TIMEOUT_S)
        return [ftray.put("kept")]

    def yield_one():
        yield put_one()

    result = ftray.remote(**A)(yield_one if yields else put_one).remote()
    wait_for_file(tmp_path / "started", TIMEOUT_S)
    cluster.begin_drain(a, deadline_s=3.0)
    partition.begin()
    (tmp_path / "go").touch()
    cluster.wait_for_exit(a)
    time_out_connections(running.thread.process, a)
    partition.heal()
    cluster.add_node(resources={"a": 9})
    assert [ftray.get(ftray.get(ref)) for ref in (result if yields else [result])] == [["kept"]]
    del result
    ftray.put(0)  # Any call releases the dropped reference.
    cores = cluster.world.cluster.cores
    wait_until(lambda: not any(core.runtime.entries for _, core in cores()), TIMEOUT_S, "all references are released")
