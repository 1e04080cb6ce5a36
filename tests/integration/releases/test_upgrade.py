"""Upgrades from earlier releases, which are extracted from the git history."""

from __future__ import annotations

import json
import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from support.durable_dicts import SavedActor
from support.mixed_cluster import MixedCluster, read_line, wait_ready
from support.processes import ROOT

from ftray.util import DurableDict
from ftray.wire.releases import PREVIOUS

pytestmark = pytest.mark.needs("history")

RELEASES = ("c9b2a70", "790a4a6", "5f46064", PREVIOUS)
"""The commits of all releases, oldest first. Only nodes of the last can share a cluster with ours."""

DRIVER = """
import select, sys
import ftray
from ftray.util import placement_group, remove_placement_group

address, name = sys.argv[1:]
ftray.init(address=address)

@ftray.remote(num_cpus=0)
class Counter:
    value = 0
    def add(self):
        self.value += 1
        return self.value

@ftray.remote(num_cpus=0, max_retries=0)
def grow(data):
    return data + bytes(200_000)

@ftray.remote(num_cpus=0, num_returns=8)
def cut():
    return [bytes([i]) * 30_000 for i in range(8)]

def on(node, remote, **options):
    return remote.options(resources={node: 1}, **options)

counters = [on(node, Counter, name=name + node).remote() for node in ("old", "new")]
print(ftray.__file__, flush=True)
rounds = 0
while True:
    asked = select.select([sys.stdin], [], [], 0.5)[0]
    if asked and not sys.stdin.readline():
        break
    rounds += 1
    for node, other in (("old", "new"), ("new", "old")):
        assert ftray.get(ftray.get_actor(name + node).add.remote()) == rounds
        assert len(ftray.get(on(other, grow).remote(on(node, grow).remote(b"")))) == 400_000
        pieces = on(node, cut).remote()
        assert ftray.get(on(other, grow).remote(pieces[3]))[:30_000] == ftray.get(pieces[3]) == b"\\3" * 30_000
    assert ftray.get(on(("old", "new")[rounds % 2], Counter).remote().add.remote()) == 1
    group = placement_group([{"old": 1}, {"new": 1}])
    assert group.wait(30)
    remove_placement_group(group)
    if asked:
        print("ok", flush=True)
"""


CREATE_DETACHED_ACTORS = """
import dataclasses, enum, functools, sys
import numpy as np
import ftray
from ftray import DynamicObjectRefGenerator, ObjectRef

ftray.init(address=sys.argv[1], namespace="stored")
get_gpu_ids = getattr(ftray, "get_gpu_ids", list)

class Unit(enum.Enum):
    METRE = "m"

@dataclasses.dataclass
class Length:
    value: int
    unit: Unit

class Refusal(Exception):
    def __init__(self, code, *, why):
        super().__init__(code)
        self.why = why

def square(x):
    return x * x

if sys.argv[2] != "c9b2a70":
    square = functools.lru_cache(square)

@ftray.remote(num_cpus=0, max_restarts=-1, max_task_retries=-1)
class Adder:
    def add(self, x):
        return x + 1

@ftray.remote(num_cpus=0, max_restarts=-1, max_task_retries=-1)
class Holder:
    def __init__(self, adder, array, length, error, view):
        self.held = adder, array, length, error, view

    def describe(self):
        adder, array, length, error, view = self.held
        ref = adder.add.remote(length.value)
        assert isinstance(ref, ObjectRef) and not isinstance(ref, DynamicObjectRefGenerator) and get_gpu_ids() == []
        return [square(ftray.get(ref)), int(array.sum()), length.unit.value, error.why, bytes(view).decode()]

adder = Adder.options(name="adder", lifetime="detached").remote()
holder = Holder.options(name="holder", lifetime="detached").remote(
    adder, np.arange(10), Length(2, Unit.METRE), Refusal(7, why="full"), memoryview(b"text")
)
print(ftray.get(holder.describe.remote()), flush=True)
"""

CALL_DETACHED_ACTOR = """
import sys
import ftray

ftray.init(address=sys.argv[1], namespace="stored")
print(ftray.get(ftray.get_actor("holder").describe.remote(), timeout=40), flush=True)
"""

COUNT_NODES = """
import sys
import ftray

try:
    ftray.init(address=sys.argv[1])
    print(len(ftray.nodes()))
except ftray.exceptions.FtrayError as error:
    print(error)
"""
ADVICE = f"Upgrade all heads and nodes to {PREVIOUS} first"


@pytest.fixture
def previous(release_at) -> Path:
    return release_at(PREVIOUS)


@pytest.fixture
def older(release_at) -> Path:
    """The newest release that is refused."""
    return release_at(RELEASES[-2])


@pytest.fixture
def cluster() -> Iterator[MixedCluster]:
    with ExitStack() as stack:
        yield MixedCluster(stack)


@pytest.mark.slow
@pytest.mark.parametrize("commit", RELEASES)
def test_detached_actors_restart_from_the_journal_of_an_earlier_release(
    commit: str, release_at, cluster: MixedCluster
) -> None:
    if commit == RELEASES[0] and not hasattr(os, "memfd_create"):
        pytest.skip("the first release does not run on this build of Python")
    release = release_at(commit)
    address = cluster.heads[0]
    expected = str([9, 45, "m", "full", "text"])
    head = cluster.start_only_head(release)
    pid = wait_ready(head)
    assert cluster.python(release, "head", "-c", CREATE_DETACHED_ACTORS, address, commit).communicate()[0] == (
        expected + "\n"
    )
    os.kill(pid, signal.SIGKILL)
    head.wait()

    wait_ready(cluster.start_only_head(ROOT))
    assert cluster.python(ROOT, "head", "-c", CALL_DETACHED_ACTOR, address).communicate()[0] == expected + "\n"


@pytest.mark.slow
@pytest.mark.alone  # Five nodes and two busy drivers need two cores.
def test_heads_are_upgraded_one_by_one_while_drivers_of_both_releases_run(
    previous: Path, cluster: MixedCluster
) -> None:
    heads = [cluster.start_head(previous, index) for index in range(3)]
    pids = [wait_ready(head) for head in heads]
    releases = {"old": previous, "new": ROOT}
    for name, release in releases.items():
        wait_ready(cluster.start_node(release, name, "--address", cluster.address, "--num-cpus", "1"))
    drivers = [cluster.python(release, name, "-c", DRIVER, cluster.address, name) for name, release in releases.items()]
    assert [Path(read_line(driver)).parents[1] for driver in drivers] == [previous, ROOT]

    def check_drivers() -> None:
        for driver in drivers:
            print(file=driver.stdin, flush=True)
        assert [read_line(driver) for driver in drivers] == ["ok", "ok"]

    def restart(index: int, release: Path, signum: int) -> None:
        os.kill(pids[index], signum)
        heads[index].wait()
        check_drivers()
        heads[index] = cluster.start_head(release, index)
        pids[index] = wait_ready(heads[index])

    for index in range(3):
        cluster.make_leader(index)  # an old leader, with `index` new followers
        check_drivers()
        restart(index, ROOT, signal.SIGKILL if index == 1 else signal.SIGTERM)
        cluster.make_leader(index)  # a new leader
        check_drivers()
    restart(2, previous, signal.SIGTERM)  # a rollback: the old release reads what the new one wrote
    cluster.make_leader(2)
    check_drivers()

    assert sorted(row["role"] for row in cluster.ask_heads("list")["heads"]) == ["follower", "follower", "leader"]
    for driver in drivers:
        driver.communicate()
        assert driver.returncode == 0


def assert_refused(node: subprocess.Popen[str]) -> None:
    assert ADVICE in json.loads(read_line(node))["error"]
    assert node.wait() != 0


@pytest.mark.slow
@pytest.mark.parametrize("is_head_older", [False, True])
def test_nodes_and_drivers_do_not_join_across_two_releases(
    older: Path, cluster: MixedCluster, is_head_older: bool
) -> None:
    there, joining = (older, ROOT) if is_head_older else (ROOT, older)
    wait_ready(cluster.start_only_head(there))
    assert_refused(cluster.start_node(joining, "node", "--address", cluster.heads[0], "--num-cpus", "1"))
    assert ADVICE in cluster.python(joining, "head", "-c", COUNT_NODES, cluster.heads[0]).communicate()[0]
    assert cluster.python(there, "head", "-c", COUNT_NODES, cluster.heads[0]).communicate()[0] == "1\n"


@pytest.mark.slow
@pytest.mark.parametrize("are_heads_older", [False, True])
def test_a_head_does_not_join_across_two_releases(older: Path, cluster: MixedCluster, are_heads_older: bool) -> None:
    there, joining = (older, ROOT) if are_heads_older else (ROOT, older)
    heads = [cluster.start_head(there, index) for index in range(3)]
    os.kill([wait_ready(head) for head in heads][2], signal.SIGTERM)
    heads[2].wait()
    cluster.make_leader(0)
    assert_refused(cluster.start_head(joining, 2))
    wait_ready(cluster.start_head(there, 2))


@pytest.mark.slow
def test_nodes_of_an_older_release_outlive_a_head_that_skips_a_release(older: Path, cluster: MixedCluster) -> None:
    head = cluster.start_only_head(older)
    pid = wait_ready(head)
    node = cluster.start_node(older, "node", "--address", cluster.heads[0], "--num-cpus", "1")
    wait_ready(node)
    os.kill(pid, signal.SIGKILL)
    head.wait()
    assert_refused(cluster.start_only_head(ROOT))
    wait_ready(cluster.start_only_head(older))
    code = """if True:
        import sys, ftray
        ftray.init(address=sys.argv[1])
        print(ftray.get(ftray.remote(resources={"node": 1})(lambda: 7).remote(), timeout=30))
    """
    assert cluster.python(older, "head", "-c", code, cluster.heads[0]).communicate()[0] == "7\n"


@pytest.mark.slow
def test_durable_actors_and_references_survive_crashes_on_nodes_of_both_releases(
    previous: Path, cluster: MixedCluster
) -> None:
    wait_ready(cluster.start_only_head(ROOT))
    wait_ready(cluster.start_node(previous, "old", "--address", cluster.heads[0], "--num-cpus", "1"))
    code = """if True:
        import os, sys, ftray
        ftray.init(address=sys.argv[1])

        class Counter:
            value = 0
            def add(self):
                self.value += 1
                return self.value
            def put(self):
                return [ftray.put("value")]
            def crash(self):
                os._exit(1)

        for node in ("head", "old"):
            place = {"num_cpus": 0, "resources": {node: 1}}
            counter = ftray.remote(durable=True, **place)(Counter).remote()
            for _ in range(3):
                print(ftray.get(counter.add.remote(), timeout=30))
                ftray.kill(counter, no_restart=False)
            owner = ftray.remote(**place)(Counter).remote()
            (ref,) = ftray.get(owner.put.remote(), timeout=30)
            ftray.wait([owner.crash.remote()])
            print(ftray.get(ref, timeout=30))
    """
    for release, node in ((ROOT, "head"), (previous, "old")):
        driver = cluster.python(release, node, "-c", code, cluster.heads[0])
        assert driver.communicate()[0].split() == ["1", "2", "3", "value"] * 2


@pytest.mark.slow
def test_drivers_and_nodes_of_both_releases_read_each_others_spill_files(previous: Path, cluster: MixedCluster) -> None:
    wait_ready(cluster.start_only_head(ROOT))
    small = "--address", cluster.heads[0], "--num-cpus", "1", "--object-store-memory", "10000000"
    wait_ready(cluster.start_node(previous, "old", *small))
    wait_ready(cluster.start_node(ROOT, "new", *small))
    code = """if True:
        import sys, ftray
        ftray.init(address=sys.argv[1])
        value = bytes(range(256)) * 50_000
        echo = ftray.remote(resources={sys.argv[2]: 1}, max_retries=0)(lambda data: data)
        print(ftray.get(echo.remote(ftray.put(value)), timeout=30) == value)
    """
    for release, node in ((ROOT, "old"), (previous, "new")):
        driver = cluster.python(release, node, "-c", code, cluster.heads[0], node)
        assert driver.communicate()[0] == "True\n"


@pytest.mark.slow
def test_a_task_borrows_from_an_owner_of_the_other_release(previous: Path, cluster: MixedCluster) -> None:
    wait_ready(cluster.start_only_head(ROOT))
    for release, node in ((previous, "old"), (ROOT, "new")):
        wait_ready(cluster.start_node(release, node, "--address", cluster.heads[0], "--num-cpus", "1"))
    code = """if True:
        import sys, ftray
        ftray.init(address=sys.argv[1])
        read = ftray.remote(resources={sys.argv[2]: 1}, max_retries=0)(lambda refs: ftray.get(refs))
        print(ftray.get(read.remote([ftray.put("one"), ftray.put("two")]), timeout=30))
    """
    for release, node in ((ROOT, "old"), (previous, "new")):
        driver = cluster.python(release, node, "-c", code, cluster.heads[0], node)
        assert driver.communicate()[0] == "['one', 'two']\n"


@pytest.mark.slow
def test_an_actor_of_the_previous_release_refuses_an_idempotency_key(previous: Path, cluster: MixedCluster) -> None:
    wait_ready(cluster.start_only_head(ROOT))
    wait_ready(cluster.start_node(previous, "old", "--address", cluster.heads[0], "--num-cpus", "1"))
    code = """if True:
        import sys, ftray
        ftray.init(address=sys.argv[1])

        @ftray.remote(durable=True, num_cpus=0, resources={"old": 1})
        class Counter:
            value = 0
            def add(self):
                self.value += 1
                return self.value

        counter = Counter.remote()
        try:
            ftray.get(counter.add.options(idempotency_key="a").remote(), timeout=30)
        except AttributeError as error:
            print("needs a newer ftray" in str(error), ftray.get(counter.add.remote(), timeout=30))
    """
    assert cluster.python(ROOT, "head", "-c", code, cluster.heads[0]).communicate()[0].split() == ["True", "1"]


@pytest.mark.slow
def test_the_previous_release_refuses_a_log_with_a_record_of_format_2(previous: Path, cluster: MixedCluster) -> None:
    actor = SavedActor()
    actor.commit()
    actor.state.values = DurableDict(key=1)
    actor.commit()
    code = """if True:
        import sys
        from ftray.ownership.durable_log import DurableLog

        snapshot, change = map(bytes.fromhex, sys.argv[1:])
        DurableLog.restore([snapshot])
        try:
            DurableLog.restore([snapshot, change])
        except ValueError as error:
            print(error)
    """
    reader = cluster.python(previous, "old", "-c", code, *(record.hex() for record in actor.records))
    assert reader.communicate()[0] == "it has format 2, and this release reads format 1\n"


MOVE_STATES_OF_FORMAT_2 = """
import sys, time, ftray
from ftray.util.state import list_actors

ftray.init(address=sys.argv[1])

@ftray.remote(durable=True, num_cpus=0, resources={"home": 1})
class Counter:
    def __init__(self, in_rows):
        self.counts = ftray.util.DurableDict(calls=0) if in_rows else {"calls": 0}
    def add(self):
        self.counts["calls"] += 1
        return self.counts["calls"]

input()
keyed, in_rows = Counter.remote(False), Counter.remote(True)
methods = [keyed.add.options(idempotency_key="a"), keyed.add, in_rows.add]
print(ftray.get([method.remote() for method in methods], timeout=30), flush=True)
input()
while not all("it has format 2" in (actor["load_error"] or "") for actor in list_actors()):
    time.sleep(0.05)
print("refused", flush=True)
input()
for actor in (keyed, in_rows):
    ftray.restart_actor(actor)
print(ftray.get([method.remote() for method in methods], timeout=30))
"""


@pytest.mark.slow
@pytest.mark.long
def test_the_previous_release_refuses_states_of_format_2_and_loses_none(previous: Path, cluster: MixedCluster) -> None:
    """One actor has that format in its snapshot, and the other only in a later record."""
    wait_ready(cluster.start_only_head(ROOT))
    driver = cluster.python(ROOT, "head", "-c", MOVE_STATES_OF_FORMAT_2, cluster.heads[0])
    for release, expected in ((ROOT, "[1, 2, 1]"), (previous, "refused"), (ROOT, "[1, 3, 2]")):
        node = cluster.start_node(release, "home", "--address", cluster.heads[0], "--num-cpus", "0")
        pid = wait_ready(node)
        print(file=driver.stdin, flush=True)
        assert read_line(driver) == expected
        os.kill(pid, signal.SIGKILL)
        node.wait()


PROGRESS_AND_KEPT_PIECES = """
import os, sys, ftray

address, node, other = sys.argv[1:]
ftray.init(address=address)

@ftray.remote(num_cpus=0, resources={node: 1})
def train():
    if (epoch := ftray.load_progress(0)) == 0:
        ftray.save_progress(5)
        os._exit(1)
    return epoch

@ftray.remote(num_cpus=0, resources={node: 1}, num_returns=8)
def cut():
    return [bytes([index]) * 100_000 for index in range(8)]

piece = cut.remote()[3]
print(ftray.get(train.remote(), timeout=30))
print(ftray.get(ftray.remote(num_cpus=0, resources={other: 1})(sum).remote(piece), timeout=30))
"""


@pytest.mark.slow
def test_progress_and_kept_pieces_work_between_releases(previous: Path, cluster: MixedCluster) -> None:
    wait_ready(cluster.start_only_head(ROOT))
    wait_ready(cluster.start_node(previous, "old", "--address", cluster.heads[0], "--num-cpus", "1"))
    for release, home in ((ROOT, "head"), (previous, "old")):
        for nodes in (("head", "old"), ("old", "head")):
            driver = cluster.python(release, home, "-c", PROGRESS_AND_KEPT_PIECES, cluster.heads[0], *nodes)
            assert driver.communicate()[0].split() == ["5", "300000"]


KEEP_AND_CHECKPOINT = """
import os, sys, ftray
from ftray.util import metrics

address, folder, node = sys.argv[1:]
place = {"num_cpus": 0, "resources": {node: 1}}

@ftray.remote(durable=True, **place)
class Keeper:
    def keep(self, box):
        self.box = box
    def read(self):
        return ftray.get(self.box[0])

@ftray.remote(checkpoint=True, **place)
def draw():
    return os.urandom(8)

@ftray.remote(**place)
def draw_in_worker():
    return ftray.get(draw.remote())

drawn = set()
for run in range(2):
    with ftray.init(address=address, checkpoint_dir=folder):
        metrics.Counter("runs").inc()
        drawn.add(ftray.get(draw_in_worker.remote(), timeout=30))
        keeper = Keeper.remote()
        ftray.get(keeper.keep.remote([ftray.put("kept")]), timeout=30)
        for _ in range(2):
            ftray.kill(keeper, no_restart=False)
            print(ftray.get(keeper.read.remote(), timeout=30))
print(len(drawn))
"""


@pytest.mark.slow
def test_checkpoints_and_kept_references_work_between_releases(
    previous: Path, cluster: MixedCluster, tmp_path: Path
) -> None:
    """Each driver runs on the other release's node, whose workers ask it."""
    wait_ready(cluster.start_only_head(ROOT))
    wait_ready(cluster.start_node(previous, "old", "--address", cluster.heads[0], "--num-cpus", "1"))
    for release, node in ((ROOT, "old"), (previous, "head")):
        folder = str(tmp_path / f"checkpoints-{node}")
        driver = cluster.python(release, node, "-c", KEEP_AND_CHECKPOINT, cluster.heads[0], folder, node)
        assert driver.communicate()[0].split() == [*["kept"] * 4, "1"]


SHUFFLE_A_FRAME = """
import sys
import dask.datasets
import ftray
from ftray.util.dask import ftray_dask_get

ftray.init(address=sys.argv[1])
frame = dask.datasets.timeseries("2000-01-01", "2000-01-04", freq="1h")
for method in ("tasks", "disk"):
    print(frame.shuffle("id", shuffle_method=method).map_partitions(len).compute(scheduler=ftray_dask_get).sum())
"""


@pytest.mark.slow
@pytest.mark.long
def test_a_dask_frame_is_shuffled_by_workers_of_the_previous_release(previous: Path, cluster: MixedCluster) -> None:
    pytest.importorskip("dask.dataframe")
    wait_ready(cluster.start_only_head(previous))
    assert cluster.python(ROOT, "head", "-c", SHUFFLE_A_FRAME, cluster.heads[0]).communicate()[0] == "72\n72\n"
