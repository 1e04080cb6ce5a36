"""A node is unreachable but alive: retriable work goes on elsewhere, the rest waits, and nothing is lost or leaked."""

from __future__ import annotations

import itertools
import os
import random
import signal
import threading
import time
from contextlib import contextmanager

import pytest
from support.processes import freeze, wait_for_file, wait_for_none, wait_for_text, wait_until

import ftray
from chaos.harness.driver_leaks import in_driver
from ftray.base.wire.tool_client import ToolClient
from ftray.chaos.conditions import Condition
from ftray.chaos.layered import LayeredCluster
from ftray.exceptions import GetTimeoutError, ObjectLostError, TaskCancelledError
from ftray.features.current_core import get_core
from ftray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

pytestmark = [pytest.mark.slow, pytest.mark.waits]
LIMIT_S = 30.0
LARGE = 200_000


def ask(cluster, node, what):
    with ToolClient(node.ready["raylet_endpoint"], bytes.fromhex(cluster.token)) as tool:
        return tool.query(what)


def assert_nothing_is_left(cluster):
    core = get_core()
    wait_for_none(in_driver, LIMIT_S)
    for node in cluster.nodes:
        wait_for_none(lambda node=node: ask(cluster, node, "node")["leases"], LIMIT_S, "leases")
        wait_for_none(lambda node=node: ask(cluster, node, "memory")["objects"], LIMIT_S, "objects")
    assert (
        not core.runtime.reactor.handler_errors
        and not core.recovery.lineage.tasks
        and not core.runtime.state.backups.races
    )


@pytest.fixture
def cluster():
    with LayeredCluster(heads=1, nodes=2) as made:
        made.connect()
        yield made
        assert_nothing_is_left(made)


@contextmanager
def unreachable(cluster):
    """Cuts the second node off from the driver's. The head still hears it, so no timeout ends the test's wait."""
    cluster.board.hold("outage", [Condition("cut", "node 0", "node 1")])
    try:
        wait_until(lambda: get_core().reconstruction.suspects, LIMIT_S, "the suspicion")
        yield
    finally:
        cluster.board.clear()


def far(cluster, function, soft=True, **options):
    strategy = NodeAffinitySchedulingStrategy(cluster.nodes[1].node_id, soft)
    return function.options(scheduling_strategy=strategy, **options)


def begin_run(folder):
    """Numbers the runs of a task from 0, and marks each with a file."""
    run = next(n for n in itertools.count() if not (folder / str(n)).exists())
    (folder / str(run)).touch()
    return run


@ftray.remote
def scripted(folder, *script):
    run = begin_run(folder)
    if script[run] == "raise":
        raise OSError("only the first node has the data")
    if script[run] == "wait":
        wait_for_file(folder / f"go{run}", LIMIT_S)
    return bytes([run]) * LARGE


def stored(ref):
    assert ftray.wait([ref], fetch_local=False, timeout=LIMIT_S)[0]
    return ref


def winner(ref):
    return ftray.get(ref, timeout=LIMIT_S)[0]


def test_a_task_starts_again_elsewhere_and_the_node_is_shown_as_suspect(cluster, tmp_path):
    ref = far(cluster, scripted).remote(tmp_path, "wait", "return")
    wait_for_file(tmp_path / "0")
    with unreachable(cluster):
        (tmp_path / "go0").touch()
        assert winner(ref) == 1
        rows = ask(cluster, cluster.nodes[0], "status")["gcs"]["nodes"]
        assert (cluster.nodes[1].node_id, "ALIVE") in [(row["node_id"], row["state"]) for row in rows if row["suspect"]]


@pytest.mark.parametrize("backup", ["wait", "raise"])
def test_the_first_attempt_counts_if_its_backup_is_slower_or_fails(cluster, tmp_path, backup):
    ref = far(cluster, scripted).remote(tmp_path, "wait", backup)
    wait_for_file(tmp_path / "0")
    with unreachable(cluster):
        wait_for_file(tmp_path / "1")
    (tmp_path / "go0").touch()
    assert winner(ref) == 0


def test_the_children_of_an_unreachable_task_do_not_keep_its_backup_waiting(cluster, tmp_path):
    home = NodeAffinitySchedulingStrategy(cluster.nodes[0].node_id, soft=False)
    cpus = ask(cluster, cluster.nodes[0], "node")["resources"]["total"]["CPU"]

    @ftray.remote
    def parent():
        if ftray.get_runtime_context().get_attempt_number() == 0:
            child = scripted.options(scheduling_strategy=home, num_cpus=cpus)
            ftray.get([child.remote(tmp_path, "wait", "return") for _ in range(2)])
        return bytes([ftray.get_runtime_context().get_attempt_number()])

    ref = far(cluster, parent).remote()
    wait_for_file(tmp_path / "0")
    with unreachable(cluster):
        (tmp_path / "go0").touch()
        assert winner(ref) == 1
    wait_for_file(tmp_path / "1")


def test_a_task_goes_on_elsewhere_if_its_worker_dies_while_its_raylet_is_silent(cluster, tmp_path):
    @ftray.remote
    def stuck_once():
        if not begin_run(tmp_path):
            (tmp_path / "pid").write_text(str(os.getpid()))
            signal.pause()
        return bytes([1])

    ref = far(cluster, stuck_once).remote()
    worker = int(wait_for_text(tmp_path / "pid"))
    freeze(cluster.nodes[1].pid)
    try:
        os.kill(worker, signal.SIGKILL)
        assert winner(ref) == 1 and all(node["Alive"] for node in ftray.nodes())
    finally:
        os.kill(cluster.nodes[1].pid, signal.SIGCONT)


def test_cancel_ends_all_attempts(cluster, tmp_path):
    ref = far(cluster, scripted).remote(tmp_path, "wait", "wait")
    wait_for_file(tmp_path / "0")
    with unreachable(cluster):
        wait_for_file(tmp_path / "1")
        ftray.cancel(ref)
        with pytest.raises(TaskCancelledError):
            winner(ref)


def test_a_generator_goes_on_elsewhere_with_the_items_that_are_out_of_reach(cluster, tmp_path):
    @ftray.remote
    def items():
        run = begin_run(tmp_path)
        for index in range(6):
            if (run, index) == (0, 3):
                signal.pause()
            yield bytes([index]) * LARGE

    stream = far(cluster, items).remote()
    first = [next(stream) for _ in range(3)]
    with unreachable(cluster):
        assert [winner(ref) for ref in itertools.chain(first, stream)] == list(range(6))
    assert not (tmp_path / "2").exists()


def test_an_object_is_rebuilt_on_demand(cluster, tmp_path):
    ref = stored(far(cluster, scripted).remote(tmp_path, "return", "return"))
    with unreachable(cluster):
        assert winner(ref) == 1


@pytest.mark.parametrize("rebuild", ["wait", "raise"])
def test_the_original_object_counts_if_its_rebuild_is_slower_or_fails(cluster, tmp_path, rebuild):
    ref = stored(far(cluster, scripted).remote(tmp_path, "return", rebuild))
    with unreachable(cluster):
        consumer = ftray.remote(lambda value: value[:1]).remote(ref)
        wait_for_file(tmp_path / "1")
    assert winner(consumer) == winner(ref) == 0


@pytest.mark.parametrize("options", [{"max_retries": 0}, {"soft": False, "max_retries": 1}])
def test_an_object_that_cannot_be_rebuilt_is_waited_for(cluster, tmp_path, options):
    ref = stored(far(cluster, scripted, **options).remote(tmp_path, "return"))
    with unreachable(cluster), pytest.raises(GetTimeoutError):
        ftray.get(ref, timeout=1)
    assert winner(ref) == 0 and not (tmp_path / "1").exists()
    assert get_core().recovery.lineage.of(ref.binary()).task.retries_left == options["max_retries"]


def test_such_an_object_is_lost_when_its_node_dies(cluster, tmp_path):
    ref = stored(far(cluster, scripted, max_retries=0).remote(tmp_path, "return"))
    with unreachable(cluster), pytest.raises(ObjectLostError):
        cluster.remove_node(cluster.nodes[1], allow_graceful=False)
        winner(ref)


# --- random programs --------------------------------------------------------------------------------------------------


def mix(salt, size, *values):
    return bytes([(salt + sum(value[0] for value in values)) % 251]) * size


@ftray.remote(scheduling_strategy="SPREAD")
def compute(work_s, count, salt, size, *values):
    time.sleep(work_s)
    results = [mix(salt + index, size, *values) for index in range(count)]
    return results if count > 1 else results[0]


@ftray.remote(scheduling_strategy="SPREAD")
def generate(work_s, count, salt, size, *values):
    for index in range(count):
        time.sleep(work_s)
        yield mix(salt + index, size, *values)


def random_program(rng, done, retries):
    """Grows a task graph, drops references, and compares values with plain Python."""
    live = []
    while not done.is_set():
        inputs = rng.sample(live, min(len(live), rng.choice([0, 1, 1, 2])))
        count = rng.choice([1, 1, 2, 3])
        salt = rng.randrange(251)
        size = rng.choice([1, LARGE, LARGE])
        arguments = rng.choice([0, 0.01, 0.2]), count, salt, size, *(ref for ref, _ in inputs)
        if rng.random() < 0.15:
            refs = list(generate.options(max_retries=rng.choice(retries)).remote(*arguments))
        else:
            refs = compute.options(num_returns=count, max_retries=rng.choice(retries)).remote(*arguments)
        expected = [mix(salt + index, 1, *(value for _, value in inputs)) for index in range(count)]
        live += zip(refs if isinstance(refs, list) else [refs], expected, strict=True)
        rng.shuffle(live)
        del live[20:]
        if rng.random() < 0.2:
            assert winner(live[0][0]) == live[0][1][0]
    assert [winner(ref) for ref, _ in live] == [value[0] for _, value in live]


@pytest.mark.parametrize("seed", range(*map(int, os.environ.get("FTRAY_TEST_SEEDS", "0..2").split(".."))))
def test_random_task_graphs_are_right_under_overlapping_outages(seed):
    """With odd seeds nodes are replaced too. The short heartbeat limit packs more suspicions into a run."""
    kills = seed % 2
    done = threading.Event()
    rng = random.Random(seed)

    def nemesis():
        try:
            for _ in range(20):
                cut = rng.sample(cluster.nodes, rng.choice([0, 1, 1, 2]))
                cluster.board.hold("outage", [Condition("cut", node.name, leaving=rng.random() < 0.8) for node in cut])
                time.sleep(rng.uniform(0.2, 0.9))
                if kills and rng.random() < 0.2:
                    cluster.remove_node(rng.choice(cluster.nodes[1:]), allow_graceful=False)
                    cluster.add_node()
        finally:
            cluster.board.clear()
            done.set()

    with LayeredCluster(heads=1, nodes=4, num_cpus=2, config={"heartbeat_late_ms": 300}) as cluster:
        cluster.connect()
        faults = threading.Thread(target=nemesis)
        faults.start()
        try:
            random_program(random.Random(seed), done, [None, -1] if kills else [None, None, 0, 1])
        finally:
            faults.join()
        assert_nothing_is_left(cluster)
