"""Many small returns of a task, as slices of one container."""

from __future__ import annotations

import asyncio
import time

import pytest
from support.processes import wait_until
from support.simulation import simulated

import ftray
from ftray.base.serialization.codec import deserialize
from ftray.base.serialization.pointers import is_pointer
from ftray.exceptions import FtrayError, ObjectLostError, ObjectReconstructionFailedMaxAttemptsExceededError
from ftray.features.current_core import get_core

pytestmark = pytest.mark.heavy

PIECE = 30_000
COUNT = 10
SPOT = {"resources": {"spot": 0.01}}
MAKER = {"resources": {"maker": 0.1}, "max_retries": 1}


def piece(maker, index, size=PIECE):
    return bytes([maker, index]) * (size // 2)


@ftray.remote(num_returns=COUNT)
def cut(maker):
    return [piece(maker, index) for index in range(COUNT)]


@ftray.remote
def join(*pieces, **named):
    return b"".join((*pieces, *named.values()))


@ftray.remote(num_cpus=0)
class Joiner:
    def join(self, *pieces):
        return b"".join(pieces)

    def pass_on(self, refs):
        return get(refs), get(join.remote(*refs))

    async def wait(self, refs):
        return await asyncio.gather(*refs)


def get(refs):
    return ftray.get(refs, timeout=120)


def store(cluster, host=None):
    return cluster.query(host or cluster.world.cluster.home, "status")["store"]


def is_slice(ref):
    ftray.wait([ref], fetch_local=False)
    value = get_core().runtime.entries[ref.binary()].value
    return isinstance(value, bytes) and is_pointer(value)


def shuffle(makers, **options):
    columns = zip(*(cut.options(**options).remote(maker) for maker in range(makers)))
    expected = [b"".join(piece(maker, index) for maker in range(makers)) for index in range(COUNT)]
    return [join.remote(*column) for column in columns], expected


@simulated(nodes=0, driver_cpus=2)
def test_returns_are_one_object_that_lives_as_long_as_any_of_them(cluster):
    refs = cut.remote(1)
    assert get(refs) == [piece(1, index) for index in range(COUNT)]
    assert all(map(is_slice, refs)) and store(cluster)["objects"] == 1
    kept = refs[3]
    del refs
    assert get(kept) == piece(1, 3) == get(join.remote(named=kept))
    assert deserialize(get_core().runtime.entries[kept.binary()].value) == piece(1, 3), "as another release reads it"
    del kept
    wait_until(lambda: not store(cluster)["objects"], 10, "the container is freed")


@simulated(nodes=0, driver_cpus=2)
def test_tiny_and_large_returns_and_references_stay_apart(cluster):
    @ftray.remote(num_returns=COUNT + 3)
    def mixed():
        return *cut.__wrapped__(0), "summary", bytes(2_000_000), [ftray.put(7), bytes(PIECE)]

    *pieces, summary, large, box = refs = mixed.remote()
    assert [is_slice(ref) for ref in refs] == [True] * COUNT + [False] * 3
    assert (get(pieces[2]), get(summary), len(get(large)), get(get(box)[0])) == (piece(0, 2), "summary", 2_000_000, 7)


@pytest.mark.parametrize("options", [{"max_retries": 0}, {"copies": 2}], ids=str)
@simulated(nodes=2)
def test_returns_that_a_container_would_make_less_safe_stay_with_their_owner(cluster, options):
    assert not any(map(is_slice, cut.options(**options).remote(0)))


@simulated(nodes=0, driver_cpus=2, store_bytes=1 << 20)
def test_spilled_containers_are_read_by_range(cluster):
    @ftray.remote
    def heads(*pieces):
        return [each[:2] for each in pieces]

    columns = zip(*(cut.remote(maker) for maker in range(20)))
    found = get([heads.remote(*column) for column in columns])
    assert found == [[bytes([maker, index]) for maker in range(20)] for index in range(COUNT)]
    usage = store(cluster)
    assert usage["spilled_bytes_total"] > 16 * COUNT * PIECE and usage["restored_bytes_total"] == 0


@pytest.mark.parametrize("store_bytes", [1 << 20, 64 << 20])
def test_other_nodes_get_only_the_slices_that_they_read(store_bytes):
    @simulated(nodes=0, store_bytes=store_bytes)
    def run(cluster):
        spot = cluster.add_node(1, resources={"spot": 1})
        refs = [cut.remote(maker)[4] for maker in range(8)]
        assert get(refs) == [piece(maker, 4) for maker in range(8)]
        assert cluster.query(spot, "status")["transfers"]["sent_bytes_total"] < 9 * PIECE
        assert store(cluster)["objects"] == 0

    run()


@simulated(nodes=2)
def test_borrowers_actors_and_coroutines_read_slices(cluster):
    refs = cut.remote(5)[:3]
    expected = [piece(5, index) for index in range(3)]
    for joiner in Joiner.remote(), Joiner.options(durable=True, max_concurrency=1).remote():
        assert get(joiner.join.remote(*refs)) == b"".join(expected)
        assert get(joiner.pass_on.remote(refs)) == (expected, b"".join(expected))
        assert get(joiner.wait.remote(refs)) == expected


@simulated(nodes=0)
def test_a_task_runs_where_most_of_its_slices_are(cluster):
    @ftray.remote(num_returns=COUNT, num_cpus=0)  # Their leases would make the nodes look busy.
    def skewed(large):
        return [bytes(1_200_000 if index == large else 200_000) for index in range(COUNT)]

    where = ftray.remote(lambda *pieces: ftray.get_runtime_context().get_node_id())
    hosts = [cluster.add_node(1, resources={name: 1}) for name in "ab"]
    made = [skewed.options(resources={name: 1}).remote(large) for large, name in enumerate("ab")]
    for index, host in enumerate(hosts):
        assert get(where.remote(*(refs[index] for refs in made))) == host.node.info.node_id.hex()


@pytest.mark.parametrize("when", ["before the readers", "after them"])
@simulated(nodes=0)
def test_a_shuffle_survives_the_loss_of_its_node(cluster, when):
    spot = cluster.add_node(2, resources={"spot": 1})
    kept = cut.remote(9)
    ftray.wait(kept, num_returns=COUNT, fetch_local=False)
    refs, expected = shuffle(4, **SPOT)
    if when == "after them":
        ftray.wait(refs, num_returns=COUNT, fetch_local=False)
        wait_until(lambda: store(cluster, spot)["objects"] == COUNT + 1, 10, "the lineage keeps no container")
    cluster.kill_node(spot)
    cluster.add_node(2, resources={"spot": 1})
    assert get(join.remote(kept[1], kept[2])) == piece(9, 1) + piece(9, 2)
    assert get(refs) == expected and get(kept[0]) == piece(9, 0)


@simulated(nodes=0)
def test_a_rerun_may_return_other_sizes(cluster):
    @ftray.remote(num_returns=COUNT)
    def changing():
        if not ftray.get_runtime_context().get_attempt_number():
            return cut.__wrapped__(0)
        return [[ftray.put(1)], *(b"%d" % index for index in range(1, COUNT))]

    spot = cluster.add_node(1)
    refs = changing.remote()
    assert is_slice(refs[0])
    cluster.kill_node(spot)
    cluster.add_node(1)
    assert get(refs[7]) == b"7"
    assert get(get(refs[0])) == [1]


@simulated(nodes=2)
def test_slices_outlive_their_owner(cluster):
    @ftray.remote(num_cpus=0)
    class Owner:
        def make(self):
            refs = cut.remote(3)
            ftray.wait(refs, num_returns=COUNT, fetch_local=False)
            return refs[:2], ftray.get_runtime_context().get_node_id()

    owner = Owner.remote()
    refs, node_id = get(owner.make.remote())
    host = next((each for each in cluster.nodes if each.node.info.node_id.hex() == node_id), None)
    if host is None:
        owner.__ftray_terminate__.remote()
    else:
        cluster.kill_node(host)
    assert get(refs) == [piece(3, 0), piece(3, 1)]


def stored_bytes(cluster, host=None):
    usage = store(cluster, host)
    return usage["used_bytes"] + usage["spill_file_bytes"]


def wait_for_trim(cluster, host=None, pieces=1):
    wait_until(lambda: stored_bytes(cluster, host) < 1.2 * PIECE * pieces, 10, "only the kept pieces take space")


@ftray.remote(num_cpus=0)
class Keeper:
    def __init__(self):
        self.refs = []

    def keep(self, refs):
        self.refs += refs
        return get(self.refs)


@simulated(nodes=0, driver_cpus=1, settings={"pack_returns": 0})
def test_packing_can_be_turned_off(cluster):
    assert not any(map(is_slice, cut.remote(0)))


@simulated(nodes=0, store_bytes=1 << 20)
def test_a_borrowers_pieces_keep_no_others_in_memory_or_on_disk(cluster):
    keeper = Keeper.remote()
    node = cluster.add_node(1)
    made = [cut.remote(maker) for maker in range(COUNT)]
    get(keeper.keep.remote([refs[index] for index, refs in enumerate(made)]))
    assert store(cluster, node)["spilled_objects"]
    del made
    wait_for_trim(cluster, node, COUNT)
    expected = [piece(index, index) for index in range(COUNT)]
    assert get(keeper.keep.remote([])) == expected


@pytest.mark.parametrize(("count", "rounds"), [(1, 40), (6, 8)])
@simulated(nodes=0, driver_cpus=1, store_bytes=2 << 20, settings={"spill_bytes_max": 1, "collect_garbage": 0})
def test_a_full_store_keeps_only_the_pieces_of_queued_calls(cluster, tmp_path, count, rounds):
    @ftray.remote(num_cpus=0)
    class Late:
        def join(self, *pieces):
            while not (tmp_path / "go").exists():
                time.sleep(1)
            return [each[-2:] for each in pieces]

    late = Late.remote()
    calls = []
    for maker in range(rounds):
        refs = cut.remote(maker)[-count:]
        get(refs)
        calls.append(late.join.remote(*refs))
    (tmp_path / "go").touch()
    assert get(calls) == [[bytes([maker, x]) for x in range(COUNT - count, COUNT)] for maker in range(rounds)]


@pytest.mark.parametrize("rerun", ["on its node", "elsewhere", "fails"])
@simulated(nodes=0)
def test_a_lost_result_is_made_again_from_trimmed_pieces(cluster, tmp_path, rerun):
    @ftray.remote(num_returns=COUNT, resources={"maker": 1})
    def make():
        attempt = ftray.get_runtime_context().get_attempt_number()
        (tmp_path / str(attempt)).touch()
        assert not (attempt and rerun == "fails")
        return cut.__wrapped__(0)

    maker = cluster.add_node(1, resources={"maker": 1})
    spot = cluster.add_node(1, resources={"spot": 1})
    kept, *rest = make.remote()
    results = [join.options(**SPOT).remote(*part) for part in (rest[:4], rest[4:])]
    del rest
    ftray.wait(results, num_returns=2, fetch_local=False)
    wait_for_trim(cluster, maker)
    cluster.kill_node(spot)
    cluster.add_node(1, resources={"spot": 1})
    if rerun == "elsewhere":
        cluster.drain(maker)
        cluster.add_node(1, resources={"maker": 1})
    if rerun == "fails":
        with pytest.raises(ObjectLostError, match="only a rerun of its task"):
            get(results)
    else:
        first = get(results[0])
        time.sleep(3)  # The container would be trimmed again if the other result did not hold it.
        assert first + get(results[1]) == b"".join(piece(0, index) for index in range(1, COUNT))
    assert get(kept) == piece(0, 0)
    assert len(list(tmp_path.iterdir())) == 2


@simulated(nodes=0)
def test_an_input_spends_one_retry_for_a_freed_and_a_trimmed_container(cluster):
    source = ftray.remote(**MAKER)(lambda: bytes(200_000)).remote()
    make = ftray.remote(num_returns=COUNT, **MAKER)(lambda data, maker: cut.__wrapped__(maker))
    maker = cluster.add_node(2, resources={"maker": 1})
    spot = cluster.add_node(1, resources={"spot": 1})
    freed, (kept, *trimmed) = make.remote(source, 0), make.remote(source, 1)
    result = join.options(**SPOT).remote(*freed[:4], *trimmed[:4])
    del source, freed, trimmed
    ftray.wait([result], fetch_local=False)
    wait_for_trim(cluster, maker)
    cluster.kill_node(spot)
    cluster.add_node(1, resources={"spot": 1})
    pieces = [piece(0, index) for index in range(4)] + [piece(1, index) for index in range(1, 5)]
    assert get(result) == b"".join(pieces)
    assert get(kept) == piece(1, 0)


@simulated(nodes=0)
def test_a_trimmed_container_that_cannot_be_made_again_gives_the_reason(cluster):
    maker = cluster.add_node(2, resources={"maker": 1})
    spot = cluster.add_node(1, resources={"spot": 1})
    source = ftray.remote(**MAKER)(lambda: bytes(200_000)).remote()
    make = ftray.remote(num_returns=COUNT, **MAKER)(lambda data: cut.__wrapped__(0))
    kept, *trimmed = make.remote(source)
    results = [join.options(**SPOT, max_retries=1).remote(source), join.options(**SPOT).remote(*trimmed[:4])]
    del source, trimmed
    ftray.wait(results, num_returns=2, fetch_local=False)
    wait_for_trim(cluster, maker)
    cluster.kill_node(spot)
    cluster.add_node(1, resources={"spot": 1})
    assert get(results[0]) == bytes(200_000)  # The source spends its retry, and is freed again.
    with pytest.raises(ObjectReconstructionFailedMaxAttemptsExceededError):
        get(results[1])
    assert get(kept) == piece(0, 0)


@simulated(nodes=2, stable=True)
def test_a_trimmed_container_can_be_copied(cluster):
    kept = cut.remote(1)[4]
    get(kept)
    wait_until(lambda: sum(stored_bytes(cluster, node) for node in cluster.nodes) < 2 * PIECE)
    core = get_core()
    (container_id,) = core.runtime.entries[kept.binary()].contains
    with core.runtime.lock:
        core.objects.copies.add_second_copies([container_id], lambda: None)
        core.runtime.flush()
    wait_until(lambda: len(core.objects.copies.state_of(container_id)[1]) == 2)


@simulated(nodes=0, driver_cpus=2)
def test_a_successor_trims_too(cluster):
    @ftray.remote(max_calls=1)
    def make():
        return cut.remote(3)

    refs = get(make.remote())
    wait_until(lambda: any(core.runtime.is_successor for _, core in cluster.world.cluster.cores()))
    del refs[1:]
    wait_for_trim(cluster)
    assert get(refs) == [piece(3, 0)]


@simulated(nodes=0, store_bytes=4 * COUNT * PIECE, settings={"spill_bytes_max": 1})
def test_pieces_that_are_reconstructed_for_one_get_do_not_keep_their_siblings(cluster):
    first = cluster.add_node(1, {"spot": 1})
    kept = [cut.options(**SPOT).remote(maker)[3] for maker in range(10)]
    ftray.wait(kept, num_returns=len(kept), fetch_local=False)
    cluster.kill_node(first)
    cluster.add_node(1, {"spot": 1})
    assert get(kept) == [piece(maker, 3) for maker in range(10)]


@simulated(nodes=0, driver_cpus=2)
def test_tasks_behind_a_barrier_become_ready_in_several_turns(cluster):
    core = get_core()
    last = ftray.remote(lambda: time.sleep(1) or 0).remote()
    others = [ftray.put(1)] * 99
    add = ftray.remote(lambda *numbers: sum(numbers))
    refs = [add.remote(last, *others, number) for number in range(60)]
    waiting = []
    core.objects.when_ready(last.binary(), lambda: waiting.append(core.submitter.table.waiting))
    assert ftray.get(refs) == [99 + number for number in range(60)]
    assert waiting == [40]


@simulated(nodes=0)
def test_a_rerun_keeps_its_own_error_beside_a_container_that_stays_trimmed(cluster):
    def first_only(data):
        if ftray.get_runtime_context().get_attempt_number():
            raise OSError("the second run fails")
        return data * 10

    maker = cluster.add_node(2, resources={"maker": 1})
    spot = cluster.add_node(1, resources={"spot": 1})
    other = cluster.add_node(1, resources={"other": 1})
    source = ftray.remote(**MAKER)(lambda: bytes(200_000)).remote()
    make = ftray.remote(num_returns=COUNT, **MAKER)(lambda data: cut.__wrapped__(0))
    kept, *trimmed = make.remote(source)
    results = [join.options(**SPOT, max_retries=1).remote(source), join.options(**SPOT).remote(*trimmed[:4])]
    fragile = ftray.remote(resources={"other": 0.1})(first_only).remote(kept)
    del source, trimmed
    ftray.wait([*results, fragile], num_returns=3, fetch_local=False)
    wait_for_trim(cluster, maker)
    cluster.kill_node(spot)
    cluster.add_node(1, resources={"spot": 1})
    get(results[0])  # The source spends its retry, and is freed again.
    with pytest.raises(ObjectReconstructionFailedMaxAttemptsExceededError):
        get(results[1])
    cluster.kill_node(other)
    cluster.add_node(1, resources={"other": 1})
    with pytest.raises(FtrayError, match="the second run fails"):
        get(fragile)
