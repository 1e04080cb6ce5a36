"""Nodes that are taken away in groups: copies on stable nodes, protected results, and the progress of tasks."""

from __future__ import annotations

import dataclasses
import signal
import time

import pytest
from support.processes import wait_for_file, wait_until
from support.simulated.checkpoints import warnings_logged
from support.simulation import id_of, simulated

import ftray
from ftray.base import system
from ftray.base.wire.domains import ENDS_LABEL, MARKET_LABEL
from ftray.base.wire.placement import SCALE_DOWN
from ftray.exceptions import (
    ActorDiedError,
    CopiesUnavailableError,
    ObjectReconstructionFailedLineageEvictedError,
    ProgressError,
    SerializationError,
)
from ftray.features.current_core import get_core
from ftray.features.succession.logic.lineage_transfer import unpack

pytestmark = pytest.mark.heavy

SIZE = 300_000
LIMIT_S = 300.0
SPOT = {MARKET_LABEL: "spot"}
THERE = {"resources": {"place": 1}, "num_cpus": 0}


def add(cluster, count=2, labels=SPOT, places=1):
    return [cluster.add_node(1, {"place": places}, labels=dict(labels)) for _ in range(count)]


def kill(cluster, hosts):
    for host in hosts:
        host.expects_exit = True
        host.process.send_signal(signal.SIGKILL)
    for host in hosts:
        cluster.wait_for_exit(host)


def note(path, text="x"):
    with open(path, "a") as file:
        file.write(f"{text} ")


def noted(path):
    return path.read_text().split() if path.exists() else []


def ready(refs):
    assert not ftray.wait(refs, num_returns=len(refs), timeout=LIMIT_S, fetch_local=False)[1]


def get(refs):
    return ftray.get(refs, timeout=LIMIT_S)


def head_objects(cluster):
    return cluster.query(cluster.world.cluster.heads[0], "node")["store"]["objects"]


@ftray.remote(**THERE)
def step(path, number, *inputs, seconds=0.5):
    note(path, number)
    time.sleep(seconds)
    return bytes([(sum(each[0] for each in inputs) + 1) % 256]) * SIZE


@ftray.remote(**THERE, durable=True)
class Counter:
    count = 0

    def add(self):
        self.count += 1
        return self.count


def cut_off(cluster, hosts):
    """Returns the function that heals it."""
    network = cluster.world.cluster.network
    others = cluster.world.cluster.hosts
    pairs = [(host.machine, other.machine) for host in hosts for other in others if other is not host]
    network.cut(directions := list(dict.fromkeys([*pairs, *(pair[::-1] for pair in pairs)])))
    return lambda: network.heal(directions)


def loop(path, rounds, refs=(), first=0):
    for number in range(first, first + rounds):
        refs = [step.remote(path, number, *refs) for _ in range(2)]
        ready(refs)
    return refs


# --- copies ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("labels", [SPOT, {}], ids=["spot", "unlabelled"])
@simulated(nodes=0)
def test_the_loss_of_all_workers_loses_no_durable_actor_shared_reference_or_copied_object(cluster, labels):
    @ftray.remote(**THERE, max_retries=0)
    def lend():
        return [ftray.put(b"l" * SIZE), ftray.put("small")]

    hosts = add(cluster, 6, labels)
    counters = [Counter.remote() for _ in range(3)]
    copied = [ftray.remote(**THERE, copies=2, max_retries=0)(lambda: b"c" * SIZE).remote() for _ in range(3)]
    ready(copied)
    lent = get([lend.remote() for _ in range(3)])
    for count in (1, 2):
        assert get([each.add.remote() for each in counters]) == [count] * 3
        time.sleep(1)
        kill(cluster, hosts)
        hosts = add(cluster, 3, labels)
    assert get([each.add.remote() for each in counters]) == [3] * 3
    assert get(copied) == [b"c" * SIZE] * 3
    assert [get(refs) for refs in lent] == [[b"l" * SIZE, "small"]] * 3


@pytest.mark.parametrize("when", ["before", "after"])
@simulated(nodes=0, settings={"lineage_bytes_max": 10_000, "protect_results": 0})
def test_a_successor_knows_that_lineage_was_evicted_before_or_after_the_reference_left(cluster, when):
    @ftray.remote(**THERE)
    class Owner:
        def make(self, count):
            self.refs = [ftray.remote(**THERE)(lambda: bytes(SIZE)).remote() for _ in range(count)]
            ready(self.refs)
            return self.refs[:1]

    hosts = add(cluster, 1, places=2)
    owner = Owner.remote()
    (ref,) = get(owner.make.remote(30 if when == "before" else 1))
    get(owner.make.remote(30))
    time.sleep(1)
    kill(cluster, hosts)
    add(cluster, 1)
    with pytest.raises(ObjectReconstructionFailedLineageEvictedError, match="lineage_bytes_max"):
        get(ref)


@simulated(nodes=0)
def test_a_durable_actor_moves_within_seconds_when_all_spot_nodes_fall_silent(cluster):
    hosts = add(cluster, 4)
    counter = Counter.remote()
    assert get(counter.add.remote()) == 1
    add(cluster, 1)
    began_s = time.monotonic()
    heal = cut_off(cluster, hosts)
    assert get(counter.add.remote()) == 2 and time.monotonic() - began_s < 5
    time.sleep(20)  # beyond the timeout of a single node: the fault may be the head's
    assert all(node["Alive"] for node in ftray.nodes())
    heal()


@simulated(nodes=0)
def test_an_owner_on_a_replacement_waits_for_a_node_that_was_lost_before_it_joined(cluster):
    kill(cluster, add(cluster, 1))
    cluster.add_node(1, {"later": 1})
    inner = ftray.remote(**THERE)(lambda: 1)
    ref = ftray.remote(resources={"later": 1})(lambda: ftray.get(inner.remote())).remote()
    time.sleep(5)  # beyond `infeasible_timeout_ms`
    add(cluster, 1)
    assert get(ref) == 1


@simulated(nodes=0)
def test_a_wrong_label_gives_an_error_that_names_the_lost_nodes(cluster):
    hosts = add(cluster, 1, {MARKET_LABEL: "on-demand"}, places=0)
    counter = Counter.remote()
    hosts += add(cluster, 1)
    assert get(counter.add.remote()) == 1
    kill(cluster, hosts)
    add(cluster, 1)
    with pytest.raises(ActorDiedError, match=id_of(hosts[0])[:12]) as caught:
        get(counter.add.remote())
    assert "constructor" not in str(caught.value)


@simulated(nodes=0, settings={"protected_bytes_max": SIZE})
def test_a_full_stable_node_costs_a_recomputation_and_shows_in_the_status(cluster, tmp_path):
    hosts = add(cluster)
    copied = [ftray.remote(**THERE, copies=2)(lambda: b"c" * 2 * SIZE).remote()]
    ready(copied)
    refs = loop(tmp_path / "runs", 4)
    (line,) = cluster.query(cluster.world.cluster.heads[0], "node")["exposed"]
    assert "no copy on a stable node" in line and "protected_bytes_max" in line
    kill(cluster, hosts)
    add(cluster)
    assert [value[0] for value in get(refs)] == [15, 15]


# --- protected results -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("where", ["driver", "task"])
@simulated(nodes=0)
def test_a_loop_goes_back_only_a_few_rounds_and_keeps_few(cluster, tmp_path, where):
    class Owner:
        def run(self, rounds, first=0):
            self.refs = loop(tmp_path / "runs", rounds, getattr(self, "refs", ()), first)
            return len(get_core().reconstruction.lineage.tasks), len(get_core().objects.copies.kept)

    hosts = add(cluster)
    if where == "task":
        cluster.add_node(1, {"stable": 1}, labels={MARKET_LABEL: "on-demand"})
        owner = ftray.remote(num_cpus=0, resources={"stable": 1})(Owner).remote()
        run = lambda *arguments: get(owner.run.remote(*arguments))  # noqa: E731
    else:
        run = Owner().run
    tasks, kept = run(40)
    assert kept <= 6
    assert tasks <= 10 if where == "driver" else tasks == 80
    kill(cluster, hosts)
    add(cluster)
    run(2, 40)
    assert len(noted(tmp_path / "runs")) <= 84 + 8


@simulated(nodes=0)
def test_results_that_wait_to_be_collected_are_protected_from_the_first_loss_on(cluster, tmp_path):
    hosts = add(cluster, 3, labels={})
    refs = [step.remote(tmp_path / "runs", number) for number in range(12)]
    ready(refs)
    time.sleep(10)
    assert head_objects(cluster) == 0
    kill(cluster, hosts[:1])
    time.sleep(10)
    kill(cluster, hosts[1:])
    add(cluster, labels={})
    assert get(refs) == [b"\1" * SIZE] * 12
    assert len(noted(tmp_path / "runs")) <= 12 + 5
    del refs
    wait_until(lambda: head_objects(cluster) == 0)


@simulated(nodes=0)
def test_a_result_that_is_cheaper_to_make_than_to_copy_is_not_copied(cluster, tmp_path):
    add(cluster)
    refs = [step.remote(tmp_path / "runs", 0, seconds=0.001) for _ in range(4)]
    ready(refs)
    time.sleep(30)
    assert head_objects(cluster) == 0


@simulated(nodes=0)
def test_the_loss_of_the_stable_node_too_costs_a_recomputation(cluster, tmp_path):
    @ftray.remote(num_cpus=0, resources={"own": 1})
    class Owner:
        def run(self):
            self.refs = loop(tmp_path / "runs", 6)

        def values(self):
            return [value[0] for value in get(self.refs)]

    hosts = [*add(cluster), cluster.add_node(1, labels={MARKET_LABEL: "on-demand"})]
    cluster.add_node(1, {"own": 1})
    owner = Owner.remote()
    get(owner.run.remote())
    time.sleep(10)
    assert cluster.query(hosts[-1], "node")["store"]["objects"] and not head_objects(cluster)
    kill(cluster, hosts)
    add(cluster)
    assert get(owner.values.remote()) == [63, 63]


def recorded_task(records, task_id):
    return next(unpack(each.items[task_id]).tasks[0] for each in records if task_id in each.items)


def is_pinning(records, task_id):
    task = recorded_task(records, task_id)
    return task.needs and task.pinned_ids


def wait_for_successor(cluster):
    wait_until(lambda: any("has taken over" in line for line in cluster.world.sim.log), what="the successor")


@simulated(nodes=0)
def test_a_successor_recomputes_a_protected_input_whose_stable_node_is_lost(cluster, tmp_path):
    @ftray.remote(num_cpus=0, resources={"own": 1})
    def build():
        return system.getpid(), [step.remote(tmp_path / "runs", 1, step.remote(tmp_path / "runs", 0))]

    hosts = add(cluster, 1)
    stable = cluster.add_node(1, labels={MARKET_LABEL: "on-demand"})
    home = cluster.add_node(1, {"own": 1}, labels=dict(SPOT))
    pid, refs = get(build.remote())
    ready(refs)
    task_id = refs[0].binary()[:16]
    records = home.node.features.succession.logic.records.own.values()
    wait_until(lambda: is_pinning(records, task_id), what="the input's protection")
    (input_id,) = recorded_task(records, task_id).needs
    wait_until(lambda: not any(input_id in each.items for each in records), what="the input's release")
    home.machine.processes[pid].send_signal(signal.SIGKILL)
    wait_for_successor(cluster)
    kill(cluster, [stable, *hosts])
    add(cluster, 1)
    assert get(refs)[0][0] == 2


@simulated(nodes=0)
def test_a_successor_stops_at_an_input_that_was_protected_after_its_consumer_had_ended(cluster, tmp_path):
    @ftray.remote(num_cpus=0, resources={"own": 1})
    def build():
        return [step.remote(tmp_path / "runs", 1, step.remote(tmp_path / "runs", 0, seconds=10), seconds=0)]

    hosts = [*add(cluster, 1), cluster.add_node(1, {"own": 1}, labels=dict(SPOT))]
    refs = get(build.remote())
    ready(refs)
    (records,) = cluster.world.cluster.heads[0].node.features.succession.logic.replica.by_node.values()
    wait_until(lambda: is_pinning(records.values(), refs[0].binary()[:16]), what="the record of the pin")
    kill(cluster, hosts[1:])
    wait_for_successor(cluster)
    kill(cluster, hosts[:1])
    add(cluster, 1)
    assert get(refs)[0][0] == 2
    assert noted(tmp_path / "runs") == ["0", "1", "1"]


# --- progress --------------------------------------------------------------------------------------------------------


def progress_bytes():
    budget = get_core().progress_holder.space.budget
    return budget.memory_bytes + budget.disk_bytes


@ftray.remote(**THERE)
def count_to(path, end, padding=0):
    at, _ = ftray.load_progress((0, b""))
    while at < end:
        time.sleep(1)
        at += 1
        ftray.save_progress((at, bytes(padding)))
        note(path, at)
    return at


@pytest.mark.parametrize("padding", [0, 9 << 20])
@simulated(nodes=0)
def test_a_task_goes_on_from_its_progress_which_is_dropped_at_its_end(cluster, tmp_path, padding):
    ref = count_to.remote(tmp_path / "saved", 6, padding)
    for reached in (2, 4):
        hosts = add(cluster, 1)
        wait_until(lambda at=reached: len(noted(tmp_path / "saved")) == at, LIMIT_S)
        kill(cluster, hosts)
    add(cluster, 1)
    assert get(ref) == 6 and noted(tmp_path / "saved") == list("123456")
    wait_until(lambda: not get_core().progress_holder.slots and not progress_bytes())


@simulated(nodes=1)
def test_a_worker_that_is_killed_while_it_saves_does_not_block_the_next_one(cluster, tmp_path):
    @ftray.remote
    def save_once():
        note(tmp_path / "runs")
        if len(noted(tmp_path / "runs")) == 1:
            system.Timer(0.0001, system.kill, (system.getpid(), signal.SIGKILL)).start()
        ftray.save_progress(bytes(SIZE))
        note(tmp_path / "saved")

    get(save_once.remote())
    assert len(noted(tmp_path / "runs")) == 2 and len(noted(tmp_path / "saved")) == 1


@simulated(nodes=0)
def test_progress_outlives_the_owner_of_its_task(cluster, tmp_path):
    hosts = add(cluster, places=2)
    (ref,) = get(ftray.remote(**THERE)(lambda: [count_to.remote(tmp_path / "saved", 6)]).remote())
    wait_until(lambda: len(noted(tmp_path / "saved")) == 3, LIMIT_S)
    kill(cluster, hosts)
    add(cluster)
    assert get(ref) == 6 and noted(tmp_path / "saved") == list("123456")
    wait_until(lambda: not get_core().progress_holder.slots)


@simulated(nodes=0)
def test_progress_is_dropped_with_an_owner_that_has_no_successor(cluster, tmp_path):
    hosts = add(cluster, places=2)
    ref = ftray.remote(**THERE, max_retries=0)(lambda: get(count_to.remote(tmp_path / "saved", 60, SIZE))).remote()
    wait_for_file(tmp_path / "saved")
    kill(cluster, hosts)
    ready([ref])
    wait_until(lambda: not get_core().progress_holder.slots and not progress_bytes())


@simulated(nodes=0)
def test_an_attempt_that_was_given_up_does_not_overwrite_its_successor(cluster, tmp_path):
    @ftray.remote(**THERE)
    def task():
        attempt = ftray.get_runtime_context().get_attempt_number()
        if attempt == 2:
            return ftray.load_progress()
        ftray.save_progress(f"early {attempt}")
        (tmp_path / f"began{attempt}").touch()
        if attempt == 0:
            wait_for_file(tmp_path / "healed")
            ftray.save_progress("late")
            (tmp_path / "saved").touch()
        wait_for_file(tmp_path / "saved")
        system.exit_now(1)

    (first,) = add(cluster, 1)
    ref = task.remote()
    wait_for_file(tmp_path / "began0")
    add(cluster, 1)
    heal = cut_off(cluster, [first])
    wait_for_file(tmp_path / "began1")
    heal()
    (tmp_path / "healed").touch()
    assert get(ref) == "early 1"


@dataclasses.dataclass
class Point:
    x: int


@simulated(nodes=0)
def test_progress_that_cannot_be_saved_says_why_and_leaves_the_last(cluster):
    @ftray.remote(**THERE)
    def task():
        assert ftray.load_progress() is None
        ftray.save_progress(Point(1))
        for value, text in (((x for x in ()), "generator"), ([ftray.put(1)], "ObjectRef")):
            with pytest.raises(SerializationError, match=text):
                ftray.save_progress(value)
        return ftray.load_progress()

    class Actor:
        def save(self):
            ftray.save_progress(1)

    add(cluster, 1)
    assert get(task.remote()) == Point(1)
    with pytest.raises(ProgressError, match="must be called by a task"):
        ftray.load_progress()
    with pytest.raises(ProgressError, match="not for generators"):
        get(next(ftray.remote(**THERE)(lambda: (yield ftray.load_progress())).remote()))
    with pytest.raises(ProgressError, match="durable=True"):
        get(ftray.remote(Actor).remote().save.remote())


# --- deadlines -------------------------------------------------------------------------------------------------------


@simulated(nodes=0)
def test_a_task_learns_of_a_drain_and_saves_before_its_deadline(cluster, tmp_path):
    @ftray.remote(**THERE)
    def task():
        if (saved := ftray.load_progress()) is not None:
            return saved
        (tmp_path / "began").touch()
        while (notice := ftray.get_runtime_context().get_drain_notice()) is None:
            time.sleep(0.5)
        ftray.save_progress(tuple(notice))
        time.sleep(LIMIT_S)

    (host,) = add(cluster, 1)
    ref = task.remote()
    wait_for_file(tmp_path / "began")
    add(cluster, 1)
    cluster.drain(host, 20.0, "maintenance")
    reason, seconds_left = get(ref)
    assert reason == "maintenance" and 19 <= seconds_left <= 20


@pytest.mark.parametrize("end", ["deadline", "killed while drained", "killed"])
@simulated(nodes=0)
def test_an_actor_that_ends_with_a_drained_node_was_preempted(cluster, end):
    (host,), counter = add(cluster, 1), Counter.options(durable=False).remote()
    get(counter.add.remote())
    if end != "killed":
        cluster.begin_drain(host, 1.0 if end == "deadline" else LIMIT_S)
    if end == "deadline":
        cluster.wait_for_exit(host)
    else:
        kill(cluster, [host])
    with pytest.raises(ActorDiedError) as caught:
        get(counter.add.remote())
    assert caught.value.preempted == (end != "killed")


@pytest.mark.parametrize(("strategy", "left_s"), [("DEFAULT", 5), ("SPREAD", -5)])
@simulated(nodes=0)
def test_a_long_task_avoids_a_node_that_ends_before_it_unless_no_other_has_room(cluster, strategy, left_s):
    @ftray.remote(**THERE, scheduling_strategy=strategy)
    def long():
        time.sleep(10)
        return ftray.get_runtime_context().get_node_id()

    (lasting,) = add(cluster, 1, places=2)
    get(long.remote())
    ending = add(cluster, 2, {ENDS_LABEL: str(system.wall_time() + left_s)}, places=2)
    assert get([long.remote() for _ in range(2)]) == [id_of(lasting)] * 2
    assert set(get([long.remote() for _ in range(6)])) == set(map(id_of, [lasting, *ending]))


@simulated(nodes=0)
def test_idle_leases_and_many_ending_nodes_do_not_hide_the_node_that_lasts(cluster):
    @ftray.remote
    def where(seconds):
        time.sleep(seconds)
        return ftray.get_runtime_context().get_node_id()

    lasting = cluster.add_node(2)
    get(where.remote(3))
    for _ in range(5):
        cluster.add_node(1, labels={ENDS_LABEL: str(system.wall_time() + 1)})
    for strategies in [("SPREAD", "SPREAD"), ("DEFAULT", "SPREAD"), ("DEFAULT", "DEFAULT")] * 2:
        get([ftray.remote(lambda: None).remote() for _ in range(30)])
        assert get([where.options(scheduling_strategy=x).remote(3) for x in strategies]) == [id_of(lasting)] * 2


@simulated(nodes=0)
def test_copies_wait_for_the_replacements_of_spot_nodes(cluster, tmp_path):
    kill(cluster, add(cluster))
    wait_until(lambda: sum(node["Alive"] for node in ftray.nodes()) == 1, LIMIT_S, "the deaths")
    with pytest.raises(CopiesUnavailableError, match="needs 4 nodes"):
        ftray.put(bytes(SIZE), copies=4)
    result = step.options(copies=2).remote(tmp_path / "ran", 0)
    putter = ftray.remote(num_cpus=0)(lambda: len(ftray.get(ftray.put(bytes(SIZE), copies=2)))).remote()
    assert not ftray.wait([putter], timeout=60)[0]
    hosts = add(cluster, 1)
    assert get(putter) == SIZE
    ready([result])
    kill(cluster, hosts)
    assert len(get(result)) == SIZE


@simulated(nodes=0)
def test_copies_do_not_wait_for_a_spot_node_that_was_scaled_down(cluster):
    cluster.drain(*add(cluster, 1), reason=f"{SCALE_DOWN}it is idle")
    with pytest.raises(CopiesUnavailableError):
        ftray.put(bytes(SIZE), copies=2)


@simulated(nodes=0)
def test_the_warning_of_a_wait_names_the_task_that_waits(cluster):
    @ftray.remote(**THERE)
    def first():
        pass

    @ftray.remote(**THERE)
    def second():
        pass

    hosts = add(cluster, 1)
    get(first.remote())
    with warnings_logged("ftray.worker") as warnings:
        kill(cluster, hosts)
        time.sleep(1)
        waiting = second.remote()
        wait_until(lambda: "waits for a node" in str(warnings), LIMIT_S, "the warning")
    assert "second waits for a node" in str(warnings)
    assert "first waits" not in str(warnings)
    add(cluster, 1)
    get(waiting)
