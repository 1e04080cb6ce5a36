"""A process starts on an accelerator only when those that had its part of the device have ended."""

from __future__ import annotations

import contextlib
import pickle
import random
import time

import pytest
from support.processes import wait_until
from support.simulation import id_of, simulated

import ftray
from ftray.base import system
from ftray.raylet.scheduling.device_holders import STAGE_MS
from ftray.util.placement_group import placement_group, remove_placement_group
from ftray.util.scheduling_strategies import PlacementGroupSchedulingStrategy
from ftray.worker.diagnostics.wait_facts import OBJECTS_MAX

pytestmark = pytest.mark.heavy

ENDS = (
    "return", "stay idle", "own", "capture", "time out", "cancel", "lose the owner", "lose the group", "kill",
    "restart",
)  # fmt: skip


def get(refs):
    return ftray.get(refs, timeout=120)


def use(folder, amount, then=None):
    """Records this process as a user of the device, and how much of it all live users have."""
    (folder / f"{system.getpid()}.pid").write_text(str(amount))
    total = 0.0
    for path in folder.glob("*.pid"):
        with contextlib.suppress(ProcessLookupError):
            system.kill(int(path.stem), 0)
            total += float(path.read_text())
    with (folder / "totals").open("a") as file:
        print(total, file=file)
    system.at_exit(lambda: time.sleep(0.05))
    return system.getpid() if then is None else then()


def totals(folder):
    return [float(line) for line in (folder / "totals").read_text().split()]


class User:
    def __init__(self, folder, amount):
        use(folder, amount)

    def run(self, function):
        return function()


def run_closure():
    weights = ftray.put([1, 2])
    return get(ftray.remote(num_cpus=0, max_calls=1)(lambda: sum(get(weights))).remote())


def end_somehow(how, folder, amount, needs, kept):
    task = ftray.remote(use).options(**needs)
    if how == "return":
        get([task.remote(folder, amount) for _ in range(3)])
    elif how == "stay idle":
        get([task.options(max_calls=0).remote(folder, amount) for _ in range(3)])
    elif how == "own":
        kept += get(task.remote(folder, amount, lambda: [ftray.put(bytes(200_000))]))
    elif how == "capture":
        assert get([task.remote(folder, amount, run_closure) for _ in range(3)]) == [3] * 3
    elif how == "time out":
        ftray.wait([task.options(timeout_s=0.5, max_retries=0).remote(folder, amount, lambda: time.sleep(99))])
    elif how in ("cancel", "lose the owner"):
        count = len(totals(folder))
        submit = lambda: [task.remote(folder, amount, lambda: time.sleep(99))]  # noqa: E731
        if how == "cancel":
            (ref,) = submit()
            wait_until(lambda: len(totals(folder)) > count)
            ftray.cancel(ref, force=True)
        else:
            owner = ftray.remote(User).options(num_cpus=0).remote(folder, 0)
            get(owner.run.remote(lambda: len(submit())))
            wait_until(lambda: len(totals(folder)) > count + 1)
            ftray.kill(owner)
    elif how == "lose the group":
        group = placement_group([{"CPU": 1, **needs.get("resources", {"GPU": amount})}])
        strategy = PlacementGroupSchedulingStrategy(group)
        get(task.options(max_calls=0, scheduling_strategy=strategy).remote(folder, amount))
        remove_placement_group(group)
    else:
        actor = ftray.remote(User).options(max_restarts=1, max_task_retries=1, **needs).remote(folder, amount)
        get(actor.run.remote(int))
        ftray.kill(actor, no_restart=how == "kill")
        ftray.wait([actor.run.remote(int)])


@pytest.mark.parametrize("kind", ["GPU", "TPU"])
@simulated(nodes=0)
def test_live_processes_never_have_more_than_the_whole_device(cluster, tmp_path, kind):
    cluster.add_node(2, resources={"TPU": 1}, num_gpus=1)
    (tmp_path / "totals").touch()
    rng = random.Random(kind)
    ends = list(ENDS)
    rng.shuffle(ends)
    kept = []
    for how in (*ends, "return"):  # A further user of the device follows each end.
        amount = rng.choice((1, 1, 0.5))
        needs = {"num_gpus": amount} if kind == "GPU" else {"resources": {kind: amount}}
        started_s = system.monotonic()
        end_somehow(how, tmp_path, amount, needs, kept)
        assert max(totals(tmp_path)) <= 1, how
        assert system.monotonic() - started_s < STAGE_MS / 1000, how
    assert get(kept) == [bytes(200_000)]


@simulated(nodes=0)
def test_an_idle_worker_is_reused_and_is_killed_if_it_does_not_give_way(cluster, tmp_path):
    host = cluster.add_node(2, num_gpus=1)
    task = ftray.remote(use).options(num_gpus=1, max_calls=0)
    pid = get(task.remote(tmp_path, 1))
    time.sleep(1)
    assert get(task.remote(tmp_path, 1)) == pid
    cluster.process(id_of(host), pid).freeze()
    assert get(task.options(num_cpus=2).remote(tmp_path, 1)) != pid
    assert totals(tmp_path) == [1, 1, 1]


CHAIN_TASKS = 300
"""More than an owner reports at once."""
LONG_S = 1.5 * STAGE_MS / 1000


@ftray.remote(max_retries=0)
def call(function, *args):
    return function(*args)


@ftray.remote
class Helper:
    def __init__(self, function=int, *args):
        function(*args)

    def call(self, function, *args):
        return function(*args)


def nap():
    time.sleep(2)


def warnings_in(cluster, text):
    return [line for line in cluster.world.sim.log if text in line]


@simulated(nodes=0)
def test_the_next_task_waits_for_an_owner_whose_tasks_need_no_device(cluster, tmp_path):
    cluster.add_node(1, resources={"here": 9}, num_gpus=1)
    task = ftray.remote(use).options(num_gpus=1, max_retries=0)
    beside = call.options(resources={"here": 1})
    uploads = {
        "task": lambda: call.options(num_cpus=0).remote(time.sleep, LONG_S),
        "task that needs the waiter's CPU": lambda: beside.remote(lambda _: None, Helper.remote().call.remote(nap)),
        "grandchild": lambda: beside.remote(lambda: get(beside.remote(nap))),
        "constructor": lambda: Helper.remote(nap).call.remote(nap),
    }
    for name, upload in uploads.items():
        unfinished = get(task.remote(tmp_path, 1, upload))
        get(task.remote(tmp_path, 1))
        assert get(unfinished) is None
        assert max(totals(tmp_path)) == 1, name
    assert warnings_in(cluster, "has waited") and not warnings_in(cluster, "now shares")


@simulated(nodes=0)
def test_the_next_task_takes_a_gpu_on_which_no_owner_stays(cluster):
    cluster.add_node(2, num_gpus=2)
    on_gpu = call.options(num_gpus=1)
    unfinished = get(on_gpu.remote(lambda: call.remote(nap)))
    get(on_gpu.remote(int))
    assert not ftray.wait([unfinished], timeout=0.1)[0] and not warnings_in(cluster, "now shares")


@simulated(nodes=0)
def test_an_owner_leaves_pickled_references_to_its_successor(cluster, tmp_path):
    host = cluster.add_node(2, num_gpus=1)
    task = ftray.remote(use).options(num_gpus=1)

    def pickled():
        return pickle.dumps((ftray.put(7), ftray.put(bytes(200_000)), call.remote(nap), Helper.remote()))

    results = get([task.remote(tmp_path, 1, pickled) for _ in range(3)])
    assert totals(tmp_path) == [1, 1, 1]
    for _ in range(2):
        time.sleep(5)
        for data in results:
            *refs, helper = pickle.loads(data)
            assert get([*refs, helper.call.remote(int)]) == [7, bytes(200_000), None, 0]
    cluster.kill_node(host)  # Nothing else releases such objects.


@pytest.mark.parametrize("place", ["here", "there"])
@simulated(nodes=0)
def test_a_device_is_shared_if_its_holder_cannot_end_otherwise(cluster, place):
    cluster.add_node(2, resources={"here": 9, "licence": 1}, num_gpus=1)
    cluster.add_node(2, resources={"there": 9})
    on_gpu = call.options(num_gpus=1)
    task = call.options(resources={place: 1})
    helper = Helper.options(resources={place: 1})
    shared = helper.remote()

    def need_gpu():
        return get(on_gpu.remote(int))

    def need_group():
        group = placement_group([{"GPU": 1}])
        get(group.ready())
        remove_placement_group(group)
        return 0

    def behind_another_call(box):
        shared.call.remote(int, box[0])
        return get(shared.call.remote(int))

    def chain(ref):
        for _ in range(CHAIN_TASKS):
            ref = task.remote(int, ref)
        return ref

    submissions = {
        "child": lambda box: on_gpu.remote(int),
        "grandchild": lambda box: task.remote(need_gpu),
        "actor": lambda box: Helper.options(num_gpus=1).remote().call.remote(int),
        "method": lambda box: shared.call.remote(need_gpu),
        "constructor": lambda box: helper.remote(need_gpu).call.remote(int),
        "group": lambda box: task.remote(need_group),
        "argument": lambda box: task.remote(int, box[0]),
        "nested argument": lambda box: task.remote(lambda box: get(box[0]), box),
        "constructor's argument": lambda box: helper.remote(get, box).call.remote(int),
        "earlier call": lambda box: task.remote(behind_another_call, box),
        "chain of another owner": lambda box: task.remote(
            int, get(shared.call.remote(lambda x: [chain(x[0])], box))[0]
        ),
        "other resource": lambda box: call.options(resources={"licence": 1}).remote(bool, task.remote(nap)),
    }

    def hold(submit, box):
        time.sleep(1)  # Meanwhile the other task queues for the GPU.
        return submit(box)

    for name, submit in submissions.items():
        other = on_gpu.options(resources={"licence": 1}).remote(bool, task.remote(time.sleep, 0.5))
        unfinished = get(on_gpu.remote(hold, submit, [other]))
        assert len(ftray.wait([unfinished, other], num_returns=2, timeout=10)[0]) == 2, name
        assert not get(unfinished)
    assert warnings_in(cluster, "now shares")


@simulated(nodes=0, settings={"stall_after_ms": 100})
def test_a_child_that_waits_for_the_next_task_through_a_file_does_not_hang_the_program(cluster, tmp_path):
    cluster.add_node(2, num_gpus=1)
    task = ftray.remote(num_gpus=1)(lambda step: step())
    follower = ftray.remote(max_retries=0)(lambda: wait_until((tmp_path / "go").exists, 100) and "done")
    unfinished = get(task.remote(lambda: follower.remote()))
    get(task.remote((tmp_path / "go").touch))
    assert get(unfinished) == "done"


@simulated(nodes=0)
def test_a_task_that_needs_the_device_is_found_among_many_arguments_that_do_not(cluster):
    cluster.add_node(2, num_gpus=1)
    on_gpu = call.options(num_gpus=1)
    other = on_gpu.remote(bool, call.remote(time.sleep, 0.5))
    helper = Helper.remote()
    slow = [helper.call.remote(time.sleep, 0.2) for _ in range(OBJECTS_MAX)]
    last = call.remote(lambda *values: None, *slow, other)

    def hold(box):
        time.sleep(1)  # Meanwhile the other task queues for the GPU.
        return call.remote(bool, box[0])

    unfinished = get(on_gpu.remote(hold, [last]))
    assert ftray.wait([other], timeout=10)[0] and not ftray.wait([unfinished], timeout=0)[0]
    assert not get(unfinished)
