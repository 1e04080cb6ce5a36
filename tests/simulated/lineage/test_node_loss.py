"""A node dies: its objects are reconstructed, or their errors say why they cannot be."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.processes import wait_for_file, wait_until
from support.simulation import id_of, simulated

import ftray
from ftray import exceptions as errors
from ftray.api.context import ask_raylet
from ftray.chaos.faults import Fault
from ftray.features.current_core import get_core
from ftray.owner.shell.submission.task_submitter import TaskSubmitter

pytestmark = [pytest.mark.heavy, pytest.mark.python_build]

LIMIT_S = 20.0
LARGE = 20_000


with_one_node = simulated(settings={"lineage_bytes_max": 50_000})


class Doomed:
    """A node that is about to die. What asks for `place` runs there, and later on its replacement."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.start()

    def start(self):
        self.node = self.cluster.add_node(1, resources={"place": 100})

    def die(self, successor=True):
        self.cluster.kill_node(self.node)
        if successor:
            self.start()


THERE: dict[str, Any] = {"resources": {"place": 1}, "num_cpus": 0}


def note(path: str) -> int:
    """Writes down that a task has begun; returns how often it had before."""
    with open(path, "a+") as file:
        file.seek(0)
        before = len(file.read())
        file.write("x")
    return before


def runs(path: Path) -> int:
    return len(path.read_text())


@ftray.remote(**THERE)
def numbers(path: str, count: int = LARGE, first: float = 0) -> np.ndarray:
    note(path)
    return np.arange(first, first + count)


@ftray.remote(**THERE)
def plus(path: str, array: Any, more: float) -> np.ndarray:
    note(path)
    return array + more


@ftray.remote
def total(*arrays: Any) -> float:
    return float(sum(each.sum() for each in arrays))


def ready(*refs: Any) -> None:
    done, _ = ftray.wait(list(refs), num_returns=len(refs), timeout=LIMIT_S, fetch_local=False)
    assert len(done) == len(refs)


SUM = float(np.arange(LARGE).sum())


@with_one_node
def test_a_result_is_made_again(cluster, tmp_path):
    doomed = Doomed(cluster)
    path = tmp_path / "runs"
    made = numbers.remote(str(path))
    ready(made)
    doomed.die()
    assert ftray.get(total.remote(made), timeout=LIMIT_S) == SUM
    assert float(ftray.get(made, timeout=LIMIT_S).sum()) == SUM
    assert runs(path) == 2


@with_one_node
def test_arguments_that_are_gone_too_are_made_first_and_once(cluster, tmp_path):
    doomed = Doomed(cluster)
    first, second, third = (tmp_path / name for name in ("first", "second", "third"))
    base = numbers.remote(str(first))
    left = plus.remote(str(second), base, 1)
    right = plus.remote(str(third), base, 2)
    ready(left, right)
    del base  # nobody but the lineage needs it
    doomed.die()
    assert ftray.get(total.remote(left, right), timeout=LIMIT_S) == 2 * SUM + 3 * LARGE
    assert (runs(second), runs(third)) == (2, 2)
    assert runs(first) in (2, 3)


@with_one_node
def test_several_returns_come_back_together(cluster, tmp_path):
    doomed = Doomed(cluster)
    path = tmp_path / "runs"

    @ftray.remote(num_returns=3, **THERE)
    def three() -> tuple[Any, ...]:
        note(str(path))
        return np.ones(LARGE), "small", np.zeros(LARGE)

    ones, small, zeros = three.remote()
    ready(ones, zeros)
    doomed.die()
    assert [float(each.sum()) for each in ftray.get([ones, zeros], timeout=LIMIT_S)] == [LARGE, 0]
    assert ftray.get(small) == "small" and runs(path) == 2


@pytest.mark.parametrize("kind", ["streaming", "dynamic"])
@with_one_node
def test_items_of_generators_come_back(cluster, tmp_path, kind):
    doomed = Doomed(cluster)
    path = tmp_path / "runs"

    @ftray.remote(num_returns=kind, **THERE)
    def items() -> Iterator[np.ndarray]:
        note(str(path))
        for number in range(4):
            yield np.full(LARGE, number)

    made = items.remote()
    refs = list(made if kind == "streaming" else ftray.get(made, timeout=LIMIT_S))
    ready(*refs)
    doomed.die()
    assert [float(ftray.get(each, timeout=LIMIT_S)[0]) for each in refs] == [0, 1, 2, 3]
    assert runs(path) == 2


@pytest.mark.parametrize("kind", ["streaming", 3])
@with_one_node
def test_items_that_are_lost_with_a_running_generator_come_once_more(cluster, tmp_path, kind):
    doomed = Doomed(cluster)
    path = tmp_path / "runs"
    go = tmp_path / "go"

    @ftray.remote(num_returns=kind, max_retries=1, **THERE)
    def items() -> Iterator[np.ndarray]:
        again = note(str(path))
        for number in range(3):
            if number == 2 - 2 * again:
                wait_for_file(go)
            yield np.full(LARGE, number)

    made = items.remote()
    refs = [next(made), next(made)] if kind == "streaming" else made[:2]
    ready(*refs)
    doomed.die()
    with ThreadPoolExecutor(2) as pool:
        found = [pool.submit(ftray.get, each, timeout=LIMIT_S) for each in refs]
        wait_until(lambda: get_core().reconstruction.awaited, what="the owner waits for what was lost")
        go.touch()
        assert [float(each.result()[0]) for each in found] == [0, 1]
    rest = list(made) if kind == "streaming" else made[2:]
    assert [float(ftray.get(each, timeout=LIMIT_S)[0]) for each in rest] == [2]
    assert runs(path) == 2 and not get_core().reconstruction.awaited


@with_one_node
def test_a_queued_task_waits_for_its_lost_arguments_without_a_worker(cluster, tmp_path, monkeypatch):
    doomed = Doomed(cluster)
    go = tmp_path / "go"

    @ftray.remote(num_cpus=2)
    def busy() -> None:
        (tmp_path / "busy").touch()
        wait_for_file(go)

    array = numbers.remote(str(tmp_path / "runs"), first=1)
    ready(array)
    holder = busy.remote()
    wait_for_file(tmp_path / "busy")
    summed = total.options(num_cpus=2).remote(array)
    waits = TaskSubmitter.waits
    waited = []

    def noted(submitter: TaskSubmitter, task: Any) -> bool:
        waited.append((task.task_id, found := waits(submitter, task)))
        return found

    monkeypatch.setattr(TaskSubmitter, "waits", noted)
    doomed.die()
    wait_until(lambda: (summed.binary()[:16], True) in waited, what="it waits for its argument")
    go.touch()
    assert ftray.get([summed, holder], timeout=LIMIT_S) == [float(np.arange(1, LARGE + 1).sum()), None]


@with_one_node
def test_a_copy_that_lives_is_taken_first(cluster, tmp_path):
    doomed = Doomed(cluster)
    path = tmp_path / "runs"
    made = numbers.remote(str(path))
    value = ftray.get(made, timeout=LIMIT_S)  # this node has one now
    doomed.die()
    assert ftray.get(total.remote(made), timeout=LIMIT_S) == SUM == float(value.sum())
    assert runs(path) == 1


@with_one_node
def test_an_object_that_is_freed_while_it_is_lost_releases_its_pin(cluster, tmp_path):
    doomed = Doomed(cluster)
    core = get_core()
    ref = numbers.remote(str(tmp_path / "runs"))
    ftray.get(ref)
    doomed.die()
    wait_until(lambda: core.reconstruction.stranded, LIMIT_S)
    ftray.get(ref)  # It is read from this node's copy, and is pending during the search for that.
    del ref
    with core.runtime.lock:
        core.runtime.process_releases()
    wait_until(lambda: not core.objects.pins, LIMIT_S, "the pin is released")


@simulated()
def test_what_was_put_is_kept_for_the_lineage(cluster, tmp_path):
    doomed = Doomed(cluster)
    path = tmp_path / "runs"
    made = plus.remote(str(path), ftray.put(np.ones(LARGE)), 1)
    ready(made)
    doomed.die()
    assert ftray.get(total.remote(made), timeout=LIMIT_S) == 2 * LARGE
    assert runs(path) == 2


@with_one_node
def test_what_an_actor_has_returned_comes_back_if_its_calls_may_be_repeated(cluster):
    doomed = Doomed(cluster)

    @ftray.remote(max_restarts=1, max_task_retries=1, **THERE)
    class Maker:
        def make(self) -> np.ndarray:
            return np.ones(LARGE)

    maker = Maker.remote()
    made = maker.make.remote()
    ready(made)
    doomed.die()
    assert ftray.get(total.remote(made), timeout=LIMIT_S) == LARGE


@with_one_node
def test_running_tasks_and_actors_go_on_elsewhere(cluster, tmp_path):
    doomed = Doomed(cluster)
    begun = tmp_path / "begun"
    path = tmp_path / "end"

    @ftray.remote(**THERE)
    def until() -> str:
        note(str(begun))
        wait_for_file(path)
        return ftray.get_runtime_context().get_node_id()

    @ftray.remote(max_restarts=-1, max_task_retries=-1, **THERE)
    class Counter:
        def where(self) -> str:
            return ftray.get_runtime_context().get_node_id()

    counter = Counter.remote()
    assert ftray.get(counter.where.remote(), timeout=LIMIT_S) == id_of(doomed.node)
    running = until.remote()
    wait_for_file(begun)
    doomed.die()
    path.touch()
    assert ftray.get([running, counter.where.remote()], timeout=LIMIT_S) == [id_of(doomed.node)] * 2


# --- when it can't be done --------------------------------------------------------------------------------------------


@with_one_node
def test_a_task_that_may_not_run_twice(cluster, tmp_path):
    doomed = Doomed(cluster)
    made = numbers.options(max_retries=0).remote(str(tmp_path / "runs"))
    ready(made)
    doomed.die()
    with pytest.raises(errors.ObjectReconstructionFailedError, match=r"node is dead.*max_retries is 0"):
        ftray.get(made, timeout=LIMIT_S)
    with pytest.raises(errors.ObjectReconstructionFailedError):
        ftray.get(total.remote(made), timeout=LIMIT_S)


@with_one_node
def test_a_task_whose_retries_are_spent(cluster, tmp_path):
    doomed = Doomed(cluster)

    @ftray.remote(max_retries=1, retry_exceptions=True, **THERE)
    def at_the_second_time() -> np.ndarray:
        assert note(str(tmp_path / "runs"))
        return np.arange(LARGE)

    ready(made := at_the_second_time.remote())
    doomed.die(successor=False)
    with pytest.raises(errors.ObjectReconstructionFailedMaxAttemptsExceededError, match="has run 2 times"):
        ftray.get(made, timeout=LIMIT_S)


@with_one_node
def test_how_it_was_made_is_forgotten(cluster, tmp_path):
    """There is room for some eighty tasks."""
    doomed = Doomed(cluster)
    first = numbers.remote(str(tmp_path / "runs"))
    ready(first)
    one_by_one = plus.options(resources={"place": 60})
    others = [one_by_one.remote(str(tmp_path / "others"), np.zeros(20_000), number) for number in range(80)]
    ready(*others)
    doomed.die()
    with pytest.raises(errors.ObjectReconstructionFailedLineageEvictedError, match="more than 50,000 bytes"):
        ftray.get(first, timeout=LIMIT_S)


@with_one_node
def test_what_an_actor_made_that_is_dead(cluster):
    doomed = Doomed(cluster)

    @ftray.remote(**THERE)
    class Maker:
        def make(self) -> np.ndarray:
            return np.ones(LARGE)

        def put(self) -> list[Any]:
            return [ftray.put(np.ones(LARGE))]

    maker = Maker.remote()
    made = maker.make.remote()
    (put,) = ftray.get(maker.put.remote(), timeout=LIMIT_S)
    ready(made)
    doomed.die()
    with pytest.raises(errors.ObjectReconstructionFailedError, match=r"Maker.make created it"):
        ftray.get(made, timeout=LIMIT_S)
    assert ftray.get(put, timeout=LIMIT_S).sum() == LARGE
    with pytest.raises(errors.ActorDiedError, match="node"):
        ftray.get(maker.make.remote(), timeout=LIMIT_S)


@with_one_node
def test_a_dead_node_leaves_nothing_behind(cluster, tmp_path):
    doomed = Doomed(cluster)
    refs = [numbers.remote(str(tmp_path / "runs")) for _ in range(5)]
    ready(*refs)
    doomed.die(successor=False)
    wait_until(lambda: ftray.cluster_resources()["CPU"] == 2, what="that its CPU is gone")
    with pytest.raises(errors.GetTimeoutError):
        ftray.get(refs[0], timeout=0.5)  # no node has the place
    del refs
    wait_until(lambda: ftray.available_resources()["CPU"] == 2, what="free CPUs")
    doomed.start()  # The reconstruction that `get` started is still queued.


def stored_here(ref_hex: str) -> bool:
    return any(row["object_id"] == ref_hex and row["state"] == "sealed" for row in ask_raylet("memory")["objects"])


@with_one_node
def test_a_waiting_task_has_its_argument_made_again_and_that_is_not_lost_twice(cluster, tmp_path):
    doomed = Doomed(cluster)
    path = tmp_path / "runs"
    gate = tmp_path / "gate"
    made = numbers.remote(str(path))
    ready(made)
    waits = total.remote(made, ftray.remote(lambda: (wait_for_file(gate), np.zeros(1))[1]).remote())
    doomed.die()
    wait_until(lambda: stored_here(made.hex()), LIMIT_S, "a copy on the owner's node")
    doomed.die(successor=False)
    gate.touch()
    assert ftray.get(waits, timeout=LIMIT_S) == SUM and runs(path) == 2


@with_one_node
def test_after_a_loss_what_is_made_of_several_results_is_not_left_to_one_node(cluster, tmp_path):
    doomed = Doomed(cluster)
    path = tmp_path / "runs"
    ready(first := numbers.remote(str(path)))
    doomed.die()
    joined = plus.remote(str(path), first, numbers.remote(str(path)))
    wait_until(lambda: stored_here(joined.hex()), LIMIT_S, "a copy on the owner's node")
    doomed.die(successor=False)
    assert ftray.get(total.remote(joined), timeout=LIMIT_S) == 2 * SUM and runs(path) == 4


@with_one_node
def test_copies_go_with_their_object_though_the_node_that_knew_of_them_is_dead(cluster, tmp_path):
    doomed = Doomed(cluster)
    reader = cluster.add_node(1)
    made = numbers.remote(str(tmp_path / "runs"))
    ftray.util.prefetch(made, [id_of(reader)]).result(LIMIT_S)
    doomed.die(successor=False)
    del made
    wait_until(lambda: not cluster.query(reader, "memory")["objects"], LIMIT_S, "an empty store")


@with_one_node
def test_get_waits_for_what_is_lost_while_it_waits_for_others(cluster, tmp_path):
    doomed = Doomed(cluster)
    made = numbers.remote(str(tmp_path / "runs"))
    gate = tmp_path / "gate"
    ready(made)
    other = ftray.remote(lambda: wait_for_file(gate)).remote()
    waits = ftray.remote(lambda *both: None).remote(made, other)
    with ThreadPoolExecutor(1) as thread:
        both = thread.submit(ftray.get, [made, other], timeout=LIMIT_S)
        wait_until(lambda: get_core().objects.waits, LIMIT_S)
        doomed.die(successor=False)
        wait_until(lambda: not ftray.wait([made], timeout=0, fetch_local=False)[0], LIMIT_S)
        gate.touch()
        ready(other)
        doomed.start()
        assert float(both.result()[0].sum()) == SUM
    ready(waits)


@pytest.mark.parametrize("of_actor", [False, True])
@with_one_node
def test_an_item_that_a_running_generator_has_got_past_comes_back(cluster, of_actor):
    doomed = Doomed(cluster)

    def items(*_: Any) -> Iterator[np.ndarray]:
        for number in range(6):
            yield np.full(LARGE, number)

    source = ftray.remote(**THERE)(items)
    if of_actor:
        source = ftray.remote(max_task_retries=1, **THERE)(type("Source", (), {"items": items})).remote().items
    stream = source.options(_generator_backpressure_num_objects=2).remote()
    first = next(stream)
    core = get_core()
    name = first.hex()
    with core.runtime.lock:  # as if its file were damaged
        core.objects.free_everywhere(first.binary())
    wait_until(lambda: all(row["object_id"] != name for row in cluster.query(doomed.node, "memory")["objects"]))
    assert ftray.get(first, timeout=LIMIT_S)[0] == 0
    assert [ftray.get(each, timeout=LIMIT_S)[0] for each in stream] == [1, 2, 3, 4, 5]
    del first, stream
    wait_until(lambda: not cluster.query(doomed.node, "memory")["objects"], LIMIT_S, "an empty store")


@pytest.mark.parametrize("has_copy", [True, False])
@simulated(nodes=0)
def test_an_object_whose_node_has_rejoined_without_it_waits_for_the_answer_of_a_silent_node(cluster, has_copy):
    origin = cluster.add_node(resources={"origin": 1})
    _ = cluster.add_node(resources={"other": 1})
    ref = ftray.remote(lambda: bytes(200_000)).options(resources={"origin": 1}, max_retries=0).remote()
    ftray.wait([ref], fetch_local=False)
    ftray.get(ftray.remote(len).options(resources={"other": 1}).remote(ref if has_copy else ""))
    cluster.world.inject(Fault("outage", target=0, duration_ms=14_000.0))
    wait_until(lambda: origin.node.membership.incarnation > 1, LIMIT_S, "the node rejoins")
    cluster.world.inject(Fault("outage", target=1, duration_ms=8_500.0))
    wait_until(lambda: get_core().objects.reconstruction.suspects, LIMIT_S, "the other node is suspect")
    if has_copy:
        assert ftray.get(ref) == bytes(200_000)
    else:
        with pytest.raises(errors.ObjectReconstructionFailedError, match="max_retries"):
            ftray.get(ref)
