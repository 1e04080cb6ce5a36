"""A process starts on an accelerator only when those that had its part of the device have ended."""

from __future__ import annotations

import contextlib
import random
import time

import pytest
from integration.harness import wait_until
from simulated.harness import id_of, simulated

import ftray
from ftray import system
from ftray.scheduling.device_holders import STAGE_MS
from ftray.util.placement_group import placement_group, remove_placement_group
from ftray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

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
    ends = [*ENDS, *ENDS]
    rng.shuffle(ends)
    kept = []
    for how in ends:
        amount = rng.choice((1, 1, 0.5))
        needs = {"num_gpus": amount} if kind == "GPU" else {"resources": {kind: amount}}
        started_s = system.monotonic()
        end_somehow(how, tmp_path, amount, needs, kept)
        assert max(totals(tmp_path)) <= 1, how
        assert system.monotonic() - started_s < STAGE_MS / 1000, how
    assert get(kept) == [bytes(200_000)] * 2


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


@simulated(nodes=0)
def test_an_owner_of_unfinished_tasks_is_not_killed_for_its_device(cluster, tmp_path):
    cluster.add_node(2, num_gpus=1)
    task = ftray.remote(use).options(num_gpus=1, max_retries=0)
    started_s = system.monotonic()
    get(get(task.remote(tmp_path, 1, lambda: task.remote(tmp_path, 1))))
    assert system.monotonic() - started_s < STAGE_MS / 1000, "a task does not wait for its own owner"

    follower = ftray.remote(max_retries=0)(lambda: wait_until((tmp_path / "go").exists, 100) and "done")
    unfinished = get(task.remote(tmp_path, 1, lambda: follower.remote()))
    get(task.remote(tmp_path, 1, (tmp_path / "go").touch))
    assert get(unfinished) == "done"
