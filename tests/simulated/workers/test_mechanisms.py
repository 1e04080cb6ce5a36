"""Each mechanism that acts unasked changes no result and no side effect, and its setting turns it off.

A program returns its results, and whether the mechanism has acted. So a comparison cannot pass because the mechanism
was never needed. `ELSEWHERE` names the tests of the mechanisms that the simulator does not run.
"""

from __future__ import annotations

import gc
import re
import signal
import time
from functools import partial
from pathlib import Path

import pytest
from support.processes import ROOT, overlap_max, wait_until
from support.simulation import SimulatedCluster

import ftray
from chaos.programs import Shape
from ftray.base import system
from ftray.base.wire.domains import MARKET_LABEL
from ftray.driver import joining
from ftray.driver.restarts import Restart, record_restart
from ftray.exceptions import WorkerCrashedError
from ftray.features.current_core import get_core
from ftray.sim.kernel.scheduler import running
from ftray.util.placement_group import placement_group, placement_group_table, remove_placement_group
from ftray.util.queue import Queue
from property_tests.searches.cluster.layout import Layout
from property_tests.searches.cluster.runner import simulate
from property_tests.searches.threads import hold_gil

BLOCK = 200_000
MIB = 1 << 20
PROGRAMS = {}
ELSEWHERE = {
    "hash_seed": "integration/sessions/test_hash_seed.py::test_the_seed_can_be_left_random",
    "preload_libraries": (
        "integration/workers/test_mechanisms.py::test_a_program_does_the_same_with_all_mechanisms_on_and_off"
    ),
    "move_idle_actors": (
        "simulated/deployment/test_autoscaling.py"
        "::test_a_program_has_the_same_results_and_effects_with_moves_on_and_off"
    ),
    "record_checkpoint_runs": "integration/checkpoints/test_pruning.py::test_the_setting_turns_the_run_file_off",
    "watch_checkpoint_files": (
        "integration/checkpoints/test_checkpointed_files.py::test_the_setting_turns_the_watching_of_files_off"
    ),
    "follow_redefinitions": "external/test_notebooks.py::test_redefinitions_reach_later_tasks_and_new_actors",
    "send_project": "integration/environments/test_projects.py::test_tasks_on_a_shared_disk_use_the_project_in_place",
    "warn_of_package_versions": (
        "integration/environments/test_differing_packages.py::test_another_version_is_named_once"
    ),
    "follow_edited_modules": "external/test_notebooks.py::test_following_edits_changes_only_the_edited_code",
}


def turned_off_by(setting, value=0, **common_settings):
    def register(program):
        PROGRAMS[setting] = (program, value, common_settings)
        return program

    return register


class Effects:
    """A file to which tasks append lines."""

    def __init__(self, path):
        self.path = path

    def add(self, *words):
        with open(self.path, "a") as file:
            print(*words, file=file)

    def lines(self):
        return Path(self.path).read_text().splitlines()


@ftray.remote
def load(effects, number, seconds=0.001):
    effects.add("load", number)
    time.sleep(seconds)
    return bytes([number]) * BLOCK


@ftray.remote
def total(effects, *blocks, seconds=0.001):
    effects.add("total", *(block[0] for block in blocks))
    time.sleep(seconds)
    return sum(block[0] for block in blocks)


@ftray.remote
def square(effects, number):
    effects.add("square", number)
    return number * number


@ftray.remote(num_cpus=0)
class Reader:
    def read(self, effects, block):
        effects.add("read", block[0])
        time.sleep(0.05)
        return block[0]


def store_of(cluster):
    return cluster.query(cluster.world.cluster.home, "status")["store"]


def grow(megabytes):
    running.thread.process.heap_bytes += megabytes * MIB


def leases():
    return list(get_core().submitter.dispatcher.leases.values())


def worker_count(cluster):
    return len(cluster.world.cluster.home.node.raylet.leases.pool.workers)


@turned_off_by("pipeline_depth_max", 1)
def short_tasks(cluster, effects):
    ftray.get(square.remote(effects, -1))
    refs = [square.remote(effects, number) for number in range(20)]
    is_pipelined = any(len(lease.inflight) > 1 for lease in leases())
    return ftray.get(refs), is_pipelined


@turned_off_by("compare_attempts")
def result_on_another_node(cluster, effects):
    cluster.add_node(1, {"place": 1})
    ref = load.options(resources={"place": 1}).remote(effects, 1)
    return len(ftray.get(ref)), bool(get_core().runtime.states.location(ref.binary()).digest)


@turned_off_by("share_leases")
def tasks_with_their_own_memory(cluster, effects):
    results = [ftray.get(square.options(memory=size * MIB).remote(effects, size)) for size in (*range(1, 8), 100)]
    ref = square.options(memory=9 * MIB).remote(effects, 9)
    is_shared = any(lease.inflight and lease.cls.resources["memory"] > 9 * MIB for lease in leases())
    return [*results, ftray.get(ref)], is_shared


@turned_off_by("reorder_tasks", throttle_producers=0)
def stages(cluster, effects):
    refs = [load.remote(effects, number) for number in range(30)]
    refs = [total.remote(effects, ref) for ref in refs]
    results = ftray.get(refs)
    return results, effects.lines().index("total 0") < effects.lines().index("load 24")


@turned_off_by("throttle_producers")
def slow_reader(cluster, effects):
    reader = Reader.remote()
    results = ftray.get([reader.read.remote(effects, load.remote(effects, number)) for number in range(30)])
    return results, store_of(cluster)["spilled_bytes_total"] == 0


@turned_off_by("admit_by_memory", memory_monitor_period_ms=250, memory_limit_bytes=2_000 * MIB)
def tasks_after_a_hungry_one(cluster, effects):
    @ftray.remote
    def hold(megabytes):
        effects.add("hold", megabytes)
        started = time.monotonic()
        grow(megabytes)
        time.sleep(1)
        grow(-megabytes)
        return megabytes, (started, time.monotonic())

    ftray.get(hold.remote(1_200))
    results, spans = zip(*ftray.get([hold.remote(700), hold.remote(701)]))
    return results, overlap_max(spans) == 1


@turned_off_by("pace_blocked_workers", memory_monitor_period_ms=250, memory_limit_bytes=2_000 * MIB)
def tasks_that_wait_for_a_model(cluster, effects):
    @ftray.remote
    def predict(number, box):
        effects.add("predict", number)
        grow(65)
        time.sleep(0.05)
        weights = ftray.get(box[0])
        grow(-65)
        return number + weights[0]

    model = load.remote(effects, 1, seconds=2.1)
    refs = [predict.remote(number, [model]) for number in range(16)]
    time.sleep(2)
    started = sum(line.startswith("predict") for line in effects.lines())
    return ftray.get(refs), started < 16


@turned_off_by("stop_idle_workers")
def burst_and_pause(cluster, effects):
    results = ftray.get([total.options(num_cpus=0).remote(effects, [number], seconds=1) for number in range(6)])
    time.sleep(15)
    have_stopped = worker_count(cluster) < 6
    return [*results, ftray.get(square.remote(effects, 3))], have_stopped


@turned_off_by("wait_for_devices")
def gpu_task_that_leaves_an_upload(cluster, effects):
    @ftray.remote(num_gpus=1)
    def train(number):
        effects.add("train", number)
        return [total.remote(effects, [number], seconds=3)]

    cluster.add_node(2, num_gpus=1)
    uploads = [*ftray.get(train.remote(1)), *ftray.get(train.remote(2))]
    has_waited = bool(ftray.wait(uploads, timeout=1)[0])
    return ftray.get(uploads), has_waited


@turned_off_by("fence_leases")
def short_tasks_around_one_that_holds_the_gil(cluster, effects):
    @ftray.remote
    def parse(number):
        effects.add("parse", number)
        if number == 10:
            hold_gil(3)
        return number

    ftray.get(parse.remote(-1))
    refs = [parse.remote(number) for number in range(20)]
    ready, _ = ftray.wait(refs, num_returns=20, timeout=2)
    return ftray.get(refs), len(ready) == 19


@turned_off_by("share_arguments")
def argument_that_changes_between_calls(cluster, effects):
    @ftray.remote
    def add_up(table):
        effects.add("add_up", sum(table))
        time.sleep(1)
        table[0] += 100
        return sum(table)

    table = bytearray(BLOCK)
    refs = []
    for number in range(6):
        table[1_000] = number // 3
        refs.append(add_up.remote(table))
    arguments = {task.pinned_ids[0] for task in get_core().submitter.table.by_id.values()}
    return ftray.get(refs), len(arguments) < 6


@turned_off_by("pack_returns")
def folds_of_which_one_is_kept(cluster, effects):
    @ftray.remote(num_returns=10)
    def split(first):
        effects.add("split", first)
        return [bytes([first + index]) * (BLOCK // 2) for index in range(10)]

    results = []
    kept = []
    for first in range(0, 50, 10):
        held_out, *folds = split.remote(first)
        results.append(ftray.get(total.remote(effects, *folds, seconds=0.5)))
        kept.append(held_out)
    return [*results, ftray.get(total.remote(effects, *kept))], bool(get_core().trimming.containers.known)


@turned_off_by("open_queue_channels")
def items_through_a_short_queue(cluster, effects):
    @ftray.remote
    def produce(queue):
        for number in range(100):
            queue.put((number, bytes(BLOCK if number == 30 else 1)))
            effects.add("put", number)

    queue = Queue(maxsize=3)
    done = produce.remote(queue)
    results = [queue.get() for _ in range(100)]
    ftray.get(done)
    return results, queue._channel._number > 0


@turned_off_by("collect_garbage")
def actor_in_a_reference_cycle(cluster, effects):
    gc.set_threshold(0)  # Only ftray and this program collect.
    gc.enable()
    cycle = [Reader.options(num_cpus=2).remote()]
    cycle.append(cycle)
    first = ftray.get(cycle[0].read.remote(effects, [1]))
    del cycle
    ref = square.remote(effects, 2)
    was_collected = bool(ftray.wait([ref], timeout=10)[0])
    gc.collect()
    return [first, ftray.get(ref)], was_collected


@turned_off_by("report_unread_errors")
def call_whose_error_is_not_read(cluster, effects):
    reader = Reader.remote()
    reader.read.remote(effects, [])
    result = ftray.get(reader.read.remote(effects, [1]))
    time.sleep(1)
    return result, any("Unhandled error" in line for line in cluster.world.sim.log)


@turned_off_by("warn_of_repeated_calls")
def restarted_job_that_finds_an_ordinary_actor(cluster, effects):
    def restarted_driver():
        core = cluster.world.join_as_driver()
        record_restart(core, Restart((first_job,)))
        effects.add("found", ftray.get(ftray.get_actor("kept").__ftray_ready__.remote()))
        joining.leave(core, node_ends=False)

    cluster.add_node(1)
    actor = ftray.remote(name="kept", lifetime="detached")(type("Kept", (), {})).remote()
    first_job = get_core().runtime.job_id
    process = cluster.world.cluster.home.machine.spawn("driver", restarted_driver)
    wait_until(lambda: not process.alive, 30, "the second driver ends")
    ftray.kill(actor)
    return None, any("has found the actor" in line for line in cluster.world.sim.log)


@turned_off_by("warn_of_deadlocks")
def deadlock_that_a_new_node_ends(cluster, effects):
    @ftray.remote(resources={"place": 1})
    def outer():
        return ftray.get(square.options(resources={"place": 1}).remote(effects, 3))

    cluster.add_node(1, {"place": 1})
    ref = outer.remote()
    time.sleep(5)
    cluster.add_node(1, {"place": 1})
    return ftray.get(ref), any("deadlock: " in line for line in cluster.world.sim.log)


@turned_off_by("hint_at_kept_results")
def stage_that_is_kept_in_a_list(cluster, effects):
    blocks = [load.remote(effects, number) for number in range(60)]
    results = ftray.get([total.remote(effects, block) for block in blocks])
    return results, any("keeps their references" in line for line in cluster.world.sim.log)


@turned_off_by("hint_at_wasted_time")
def table_that_each_task_unpickles(cluster, effects):
    class SlowToLoad:
        def __reduce__(self):
            return time.sleep, (0.5,)

    table = ftray.put([1, SlowToLoad(), bytes(BLOCK)])
    results = ftray.get([total.remote(effects, table) for _ in range(20)])
    return results, any("again and again" in line for line in cluster.world.sim.log)


@turned_off_by("spill_threshold_percent", 100.0)
def nearly_full_store(cluster, effects):
    refs = [load.remote(effects, number) for number in range(14)]
    ftray.wait(refs, num_returns=len(refs))
    time.sleep(1)
    has_spilled = store_of(cluster)["spilled_bytes_total"] > 0
    return ftray.get(total.remote(effects, *refs)), has_spilled


@turned_off_by("lineage_bytes_max")
def chain_on_another_node(cluster, effects):
    cluster.add_node(1, {"place": 1})
    block = load.options(resources={"place": 1}).remote(effects, 5)
    return ftray.get(total.remote(effects, block)), bool(get_core().reconstruction.lineage.tasks)


@turned_off_by("protect_results")
def costly_results_on_a_spot_node(cluster, effects):
    cluster.add_node(1, {"place": 1}, labels={MARKET_LABEL: "spot"})
    refs = [load.options(resources={"place": 1}).remote(effects, number, seconds=10) for number in range(2)]
    ftray.wait(refs, num_returns=2, fetch_local=False)
    is_protected = bool(get_core().objects.copies.kept)
    return ftray.get(total.remote(effects, *refs)), is_protected


@turned_off_by("owner_fate_sharing", 1)
def references_made_by_a_task(cluster, effects):
    @ftray.remote
    def plan():
        return [ftray.put(7), square.remote(effects, 3)]

    refs = ftray.get(plan.remote())
    return ftray.get(refs), bool(cluster.world.cluster.home.node.features.succession.logic.records.own)


@turned_off_by("node_avoid_ms")
def tasks_that_fail_on_one_node(cluster, effects):
    broken = cluster.add_node(2)
    broken_id = broken.node.info.node_id.hex()

    @ftray.remote(retry_exceptions=True, max_retries=-1)
    def work(number):
        time.sleep(0.1)
        if ftray.get_runtime_context().get_node_id() == broken_id:
            raise OSError("the share is not mounted")
        effects.add("work", number)
        return number

    results = ftray.get([work.remote(number) for number in range(40)])
    return results, bool(broken.node.raylet.quarantine.reason)


@turned_off_by("preempt_damaged_groups")
def groups_that_lose_a_node(cluster, effects):
    nodes = [cluster.add_node(2, {"place": 2}) for _ in range(2)]
    groups = [placement_group([{"place": 1, "CPU": 1}] * 2, strategy="SPREAD") for _ in range(2)]
    ftray.get([group.ready() for group in groups])
    cluster.kill_node(nodes[0])
    time.sleep(10)
    is_repaired = any(placement_group_table(group)["state"] == "CREATED" for group in groups)
    cluster.add_node(2, {"place": 2})
    results = ftray.get([square.options(placement_group=x).remote(effects, i) for i, x in enumerate(groups)])
    for group in groups:
        remove_placement_group(group)
    return results, is_repaired


@turned_off_by("memory_monitor_period_ms", memory_monitor_period_ms=250, memory_limit_bytes=2_000 * MIB)
def task_that_leaves_a_large_worker(cluster, effects):
    @ftray.remote
    def leak():
        effects.add("leak")
        return system.getpid()

    home = cluster.world.cluster.home
    pid = ftray.get(leak.remote())
    time.sleep(1)
    home.machine.processes[pid].heap_bytes += 2_000 * MIB
    time.sleep(1)
    return ftray.get(square.remote(effects, 3)), pid not in home.machine.processes


@turned_off_by("task_max_retries")
def task_whose_worker_crashes(cluster, effects):
    @ftray.remote
    def work():
        if "crash" not in effects.lines():
            effects.add("crash")
            system.kill(system.getpid(), signal.SIGKILL)
            time.sleep(1)
        effects.add("work")
        return 7

    effects.add("start")
    try:
        return ftray.get(work.remote()), True
    except WorkerCrashedError:
        return ftray.get(work.remote()), False


@turned_off_by("heartbeat_late_ms", 10_000, heartbeat_timeout_ms=10_000)
def task_on_a_node_that_stalls(cluster, effects):
    @ftray.remote(resources={"place": 1})
    def work():
        time.sleep(20)
        return 7

    first = cluster.add_node(1, {"place": 1})
    ref = work.remote()
    time.sleep(1)
    cluster.add_node(1, {"place": 1})
    first.process.freeze()
    time.sleep(4)
    attempts = sum(len(lease.inflight) for lease in leases())
    first.process.thaw()
    return ftray.get(square.remote(effects, ref)), attempts > 1


def run(program, settings, path):
    def drive(effects, world):
        return program(SimulatedCluster(world), effects)

    effects = Effects(path)
    shape = Shape(nodes=0, cpus=2, driver_cpus=2, store_bytes=16 * BLOCK, remote="", scarce="")
    report = simulate(partial(drive, effects), shape=shape, layout=Layout(settings=settings))
    assert report.ok, report.message
    results, has_acted = report.value
    return (results, sorted(effects.lines())), has_acted


@pytest.mark.heavy
@pytest.mark.parametrize("setting", PROGRAMS)
def test_results_and_side_effects_are_equal_with_a_mechanism_on_and_off(setting, tmp_path):
    program, off, settings = PROGRAMS[setting]
    outcome_on, has_acted_on = run(program, settings, tmp_path / "on")
    outcome_off, has_acted_off = run(program, {**settings, setting: off}, tmp_path / "off")
    assert outcome_on == outcome_off
    assert (has_acted_on, has_acted_off) == (True, False)


def test_each_mechanism_in_the_manual_has_a_test():
    page = (ROOT / "docs" / "automatic.md").read_text()
    assert set(re.findall(r"\| `(\w+) ?=[^|]*\|$", page, re.MULTILINE)) == {*PROGRAMS, *ELSEWHERE}
    for test in ELSEWHERE.values():
        path, name = test.split("::")
        assert f"def {name}(" in (ROOT / "tests" / path).read_text()
