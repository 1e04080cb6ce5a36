"""No decision needs the cooperation of a stuck worker or owner, and none makes a task run twice."""

from __future__ import annotations

import signal
import time
from collections import Counter

import pytest
from support.processes import wait_until
from support.simulation import simulated

import ftray
from ftray.base import system
from ftray.exceptions import TaskCancelledError, WorkerCrashedError
from ftray.features.current_core import get_core
from ftray.sim.kernel.scheduler import running
from ftray.util.placement_group import placement_group, remove_placement_group
from property_tests.searches.threads import hold_gil

pytestmark = pytest.mark.heavy

COUNT = 40
BAD = 20
STUCK_S = 4.0
HERE = {"nodes": 0, "driver_cpus": 2}
ELSEWHERE = {"nodes": 1, "cpus": 2}
RESULT_BYTES = {"small": 1, "dependent": 1, "error": 1, "large": 90_000, "stored": 200_000}


def places(name, here, elsewhere):
    """Runs a test with these values of a parameter for workers on the owner's node, and on another node."""
    cases = [pytest.param(HERE, value, id=f"{value}-here") for value in here]
    cases += [pytest.param(ELSEWHERE, value, id=f"{value}-elsewhere") for value in elsewhere]
    return pytest.mark.parametrize(("place", name), cases)


def record(folder, number):
    with open(folder / "runs", "a") as file:
        print(number, get_core().runtime.context().attempt, file=file)


def runs(folder):
    """How often each pair of a task's number and an attempt has started."""
    return Counter(tuple(map(int, line.split())) for line in (folder / "runs").read_text().splitlines())


def once_each(count):
    return Counter((number, 0) for number in range(count))


@ftray.remote
def item(folder, number, kind, fault):
    if number < 0:
        return None
    record(folder, number)
    if number == BAD and fault == "hang":
        hold_gil(STUCK_S)
    if number == BAD and fault == "crash":
        system.kill(system.getpid(), signal.SIGKILL)
    if kind == "error":
        raise KeyError(number)
    return bytes([number]) * RESULT_BYTES[kind]


def submit_items(folder, kind, fault, **options):
    """The first call measures the function as short, so that the others are pipelined."""
    function = item.options(**options)
    argument = ftray.put(kind) if kind == "dependent" else kind
    ftray.get(function.remote(folder, -1, kind, fault))
    return [function.remote(folder, number, argument, fault) for number in range(COUNT)]


def check_result(ref, number, kind):
    if kind == "error":
        with pytest.raises(KeyError):
            ftray.get(ref)
    else:
        assert ftray.get(ref) == bytes([number]) * RESULT_BYTES[kind]


@places("kind", here=["dependent", "error", "large", "stored"], elsewhere=["small", "stored"])
def test_a_task_that_holds_the_gil_strands_no_other(place, kind, tmp_path):
    @simulated(**place)
    def run(cluster):
        refs = submit_items(tmp_path, kind, "hang")
        assert ftray.wait(refs, num_returns=COUNT, timeout=1, fetch_local=False)[1] == [refs[BAD]]
        for number, ref in enumerate(refs):
            check_result(ref, number, kind)
        ftray.get([item.remote(tmp_path, number, "small", "") for number in range(COUNT, 2 * COUNT)])
        assert runs(tmp_path) == once_each(2 * COUNT)

    run()


@places("kind", here=["dependent", "error", "stored"], elsewhere=["small", "stored"])
def test_a_crash_repeats_and_charges_only_its_culprit(place, kind, tmp_path):
    @simulated(**place)
    def run(cluster):
        refs = submit_items(tmp_path, kind, "crash", max_retries=2)
        for number, ref in enumerate(refs):
            if number != BAD:
                check_result(ref, number, kind)
        with pytest.raises(WorkerCrashedError):
            ftray.get(refs[BAD])
        assert runs(tmp_path) == once_each(COUNT) + Counter([(BAD, 1), (BAD, 2)])

    run()


@pytest.mark.parametrize("fault", ["hang", "crash"])
@simulated(**ELSEWHERE)
def test_results_with_references_outlast_a_neighbours_fault(cluster, fault):
    @ftray.remote(max_retries=1)
    def wrap(number, box):
        if number == BAD and fault == "hang":
            hold_gil(STUCK_S)
        elif number == BAD and not get_core().runtime.context().attempt:
            system.kill(system.getpid(), signal.SIGKILL)
        return [ftray.put(number), *box]

    box = [ftray.put("lent")]
    ftray.get(wrap.remote(-1, box))
    results = ftray.get([wrap.remote(number, box) for number in range(COUNT)])
    assert [ftray.get(each) for each in results] == [[number, "lent"] for number in range(COUNT)]


@simulated(**HERE)
def test_a_pipelined_task_that_holds_the_gil_is_cancelled_with_force(cluster, tmp_path):
    refs = submit_items(tmp_path, "small", "hang")
    time.sleep(0.05)
    bad = refs.pop(BAD)
    ftray.cancel(bad, force=True)
    ftray.get(refs, timeout=1)
    with pytest.raises(TaskCancelledError):
        ftray.get(bad, timeout=1)
    assert runs(tmp_path) == once_each(COUNT)


@simulated(**HERE)
def test_pushes_keep_their_numbers_after_a_recall(cluster, tmp_path):
    @ftray.remote
    def work(number):
        record(tmp_path, number)
        if number == 1:
            time.sleep(0.05)
        if number == 30:
            hold_gil(STUCK_S)

    ftray.get(work.remote(0))
    (lease,) = get_core().submitter.dispatcher.leases.values()
    ftray.get([work.remote(number) for number in range(1, 10)])
    get_core().submitter.dispatcher.pipeline_work_us = 1e9
    with get_core().runtime.lock:
        for other in [each for each in lease.cls.leases.values() if each is not lease]:
            get_core().submitter.dispatcher.close(other)
    refs = [work.remote(number) for number in range(10, COUNT)]
    assert len(ftray.wait(refs, num_returns=len(refs), timeout=1)[1]) == 1
    assert lease.started == 31
    ftray.get(refs)
    assert runs(tmp_path) == once_each(COUNT)


@simulated(nodes=0, driver_cpus=1)
def test_a_stopped_worker_is_not_leased_again(cluster, tmp_path):
    ftray.get(item.remote(tmp_path, -1, "small", ""))
    (lease,) = get_core().submitter.dispatcher.leases.values()
    worker = cluster.process(lease.node_id.hex(), lease.pid)
    worker.freeze()
    ftray.get([item.remote(tmp_path, number, "small", "") for number in range(5)], timeout=1)
    worker.thaw()
    time.sleep(0.5)
    assert runs(tmp_path) == once_each(5)


@simulated(nodes=1, cpus=1, latency_ms=400.0, settings={"heartbeat_late_ms": 10_000, "heartbeat_timeout_ms": 10_000})
def test_a_distant_worker_is_not_fenced_for_ever(cluster, tmp_path):
    ftray.get(item.remote(tmp_path, -1, "small", ""))
    (lease,) = get_core().submitter.dispatcher.leases.values()
    cluster.process(lease.node_id.hex(), lease.pid).send_signal(signal.SIGKILL)
    get_core().submitter.dispatcher.pipeline_work_us = 1e9  # Fetching the function has made it look long.
    time.sleep(2)  # The next lease needs a new channel, whose handshake takes longer than a stuck worker is given.
    ftray.get([item.remote(tmp_path, number, "small", "") for number in range(5)], timeout=30)
    assert runs(tmp_path) == once_each(5)


# --- stuck owners ----------------------------------------------------------------------------------------------------


@ftray.remote(max_retries=0)
def nap(folder, number, size=1):
    record(folder, number)
    time.sleep(0.1)
    return bytes([number]) * size


@ftray.remote(num_cpus=1)
class Holder:
    def ready(self):
        return True


@ftray.remote(num_cpus=0)
class Rival:
    def seconds_to_get(self, what, options):
        time.sleep(1)
        started = time.monotonic()
        if what == "actor":
            ftray.get(Holder.remote().ready.remote())
        elif what == "group":
            group = placement_group([{"CPU": 2}])
            ftray.get(group.ready())
            remove_placement_group(group)
        else:
            for _ in range(2):  # The stuck owner's demand must not take the CPUs in between.
                ftray.get(item.options(**options).remote(None, -1, "", ""))
                time.sleep(0.3)
                started += 0.3
        return time.monotonic() - started

    def ready(self):
        return True


def compete_while_stuck(folder, what="task", size=1, **options):
    rival = Rival.remote()
    ftray.get(rival.ready.remote())
    refs = [nap.options(**options).remote(folder, number, size) for number in range(12)]
    seconds = rival.seconds_to_get.remote(what, options)
    ftray.get(refs[:2])
    hold_gil(STUCK_S)
    assert ftray.get(seconds) < 1
    assert ftray.get(refs) == [bytes([number]) * size for number in range(12)]
    assert runs(folder) == once_each(12)


@places("what", here=["task", "actor"], elsewhere=["task", "group"])
def test_a_stuck_owner_keeps_no_idle_cpu(place, what, tmp_path):
    simulated(**place)(lambda cluster: compete_while_stuck(tmp_path, what))()


@simulated(**HERE)
def test_a_stuck_owner_keeps_no_cpu_for_replies_that_fill_its_socket(cluster, tmp_path):
    rival = Rival.remote()
    ftray.get(rival.ready.remote())
    seconds = rival.seconds_to_get.remote("task", {"num_cpus": 2})
    refs = submit_items(tmp_path, "large", "")
    ftray.get(refs[0])
    hold_gil(STUCK_S)
    assert len(runs(tmp_path)) < COUNT
    assert ftray.get(seconds) < 1
    for number, ref in enumerate(refs):
        check_result(ref, number, "large")
    assert runs(tmp_path) == once_each(COUNT)


@simulated(nodes=0)
def test_a_stuck_owner_keeps_no_idle_gpu(cluster, tmp_path):
    cluster.add_node(2, num_gpus=1)
    compete_while_stuck(tmp_path, num_gpus=1)


@places("size", here=[200_000], elsewhere=[1, 200_000])
def test_a_revoked_lease_costs_no_retry_if_its_worker_dies_before_the_owner_resumes(place, size, tmp_path):
    @simulated(**place)
    def run(cluster):
        dispatcher = get_core().submitter.dispatcher

        def kill_workers():
            for lease in dispatcher.leases.values():
                cluster.process(lease.node_id.hex(), lease.pid).send_signal(signal.SIGKILL)

        running.thread.scheduler.sim.later(3_500, kill_workers)
        compete_while_stuck(tmp_path, size=size)

    run()


@simulated(**HERE)
def test_a_stuck_owner_keeps_its_leases_while_nobody_else_waits(cluster, tmp_path):
    refs = [nap.remote(tmp_path, number) for number in range(12)]
    leases = get_core().submitter.dispatcher.leases
    wait_until(lambda: len(leases) == 2, what="both CPUs are leased")
    before = list(leases.values())
    hold_gil(STUCK_S)
    ftray.get(refs)
    assert [lease.started for lease in before] == [None, None]
