"""A successor knows which results were used, so it replaces differing values only where its predecessor could have."""

from __future__ import annotations

import time

import pytest
from support.simulated.owners import LARGE, Keeper, get, maker_on_new_node, replace_owner, successor_of
from support.simulation import simulated

import ftray
from ftray.exceptions import AttemptsDifferError, GetTimeoutError
from ftray.features.current_core import get_core
from ftray.features.succession.logic.batches import REVIEW_MS

pytestmark = pytest.mark.heavy

SPOT = {"resources": {"spot": 0.01}, "num_cpus": 0}
RECORDED_S = 3 * REVIEW_MS / 1000


def stamp(size=LARGE):
    """A value that shows whether the first attempt has made it, also in its bulk."""
    attempt = ftray.get_runtime_context().get_attempt_number()
    return "later" if attempt else "first", bytes([attempt > 0]) * size


@ftray.remote(**SPOT, num_returns=2)
def deal():
    return stamp(), stamp()


@ftray.remote(num_cpus=0, resources={"stable": 0.01})
def restamp(piece, size=LARGE, seconds=0):
    time.sleep(seconds)
    return piece[0], bytes(size)


def ready(refs):
    return ftray.wait(refs, num_returns=len(refs), fetch_local=False)[0]


def keep_pieces(maker):
    maker.pieces = ready(deal.remote())
    return maker.pieces


class Scene:
    """An owner, a node for the pieces that it has dealt, and a node for their readers."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.node, self.maker = maker_on_new_node(cluster)
        cluster.add_node(1, {"stable": 1})
        self.spot = cluster.add_node(1, {"spot": 1})

    def in_owner(self, function, *args):
        result = get(self.maker.run.remote(function, *args))
        time.sleep(RECORDED_S)
        return result

    def lose_owner_and_pieces(self, ref, how="crash"):
        replace_owner(self.cluster, self.node, self.maker, how)
        successor_of(self.cluster, ref)
        self.cluster.kill_node(self.spot)
        self.cluster.add_node(1, {"spot": 1})
        time.sleep(1)


@pytest.mark.parametrize("how", ["crash", "exit"])
@simulated(nodes=1)
def test_a_successor_runs_the_unseen_readers_again(cluster, how):
    def submit(_):
        left, right = deal.remote()
        return ready([restamp.remote(restamp.remote(left))])[0], right

    scene = Scene(cluster)
    read, right = scene.in_owner(submit)
    scene.lose_owner_and_pieces(right, how)
    assert (get(right)[0], get(read)[0]) == ("later", "later")


@simulated(nodes=1)
def test_a_successor_restarts_an_unfinished_reader(cluster):
    def submit(_):
        left, right = deal.remote()
        return restamp.remote(left, seconds=10), ready([right])[0]

    scene = Scene(cluster)
    read, right = scene.in_owner(submit)
    scene.lose_owner_and_pieces(right)
    assert (get(right)[0], get(read)[0]) == ("later", "later")


def delay_records(_):
    core = get_core()
    send = core.shared_references._send
    core.shared_references._send = lambda: core.runtime.reactor.call_later(5_000, send)


@simulated(nodes=1)
def test_a_get_times_out_while_its_use_is_being_recorded(cluster):
    def read(maker):
        for timeout in (0, 2):
            with pytest.raises(GetTimeoutError, match="use was not recorded"):
                ftray.get(maker.pieces[0], timeout=timeout)
        return ftray.get(maker.pieces[0], timeout=10)[0]

    scene = Scene(cluster)
    pieces = scene.in_owner(keep_pieces)
    scene.in_owner(delay_records)
    assert scene.in_owner(read) == get(pieces[0])[0]


USES = {
    "get": lambda piece, keeper: get(piece),
    "task": lambda piece, keeper: ready([restamp.remote(piece)]),
    "actor call": lambda piece, keeper: get(keeper.keep.remote(piece)),
    "constructor": lambda piece, keeper: get(Keeper.remote(piece).read.remote()),
}


@pytest.mark.parametrize("use", [*USES, "borrower"])
@simulated(nodes=1)
def test_a_use_waits_until_a_successor_would_know_of_it(cluster, use):
    scene = Scene(cluster)
    keeper = Keeper.remote()
    left, right = scene.in_owner(keep_pieces)
    scene.in_owner(delay_records)
    if use == "borrower":
        get(left)
    else:
        scene.in_owner(lambda maker: bool(USES[use](maker.pieces[0], keeper)))
    scene.lose_owner_and_pieces(right)
    with pytest.raises(AttemptsDifferError):
        get(right)


@simulated(nodes=1)
def test_a_reader_that_a_successor_cannot_run_again_counts_as_a_use(cluster):
    def submit(_):
        left, right = deal.remote()
        return restamp.remote(left, size=0, seconds=1), right

    scene = Scene(cluster)
    read, right = scene.in_owner(submit)
    time.sleep(2)
    scene.lose_owner_and_pieces(right)
    with pytest.raises(AttemptsDifferError):
        get(right)
    assert get(read)[0] == "first"


@pytest.mark.parametrize(("size", "differs"), [(0, True), (LARGE, True), (LARGE, False)])
@simulated(nodes=1)
def test_a_successor_continues_yielded_returns_only_if_the_first_ones_are_the_same(cluster, size, differs):
    @ftray.remote(**SPOT, num_returns=2)
    def deal_slowly():
        yield stamp(size) if differs else ("first", bytes(size))
        time.sleep(5)
        yield stamp(size)

    scene = Scene(cluster)
    left, right = scene.in_owner(lambda _: deal_slowly.remote())
    assert get(left)[0] == "first"
    del left
    time.sleep(RECORDED_S)
    replace_owner(cluster, scene.node, scene.maker, "crash")
    if differs:
        with pytest.raises(AttemptsDifferError):
            get(right)
    else:
        assert get(right)[0] == "later"


@pytest.mark.parametrize("is_seen", [False, True])
@simulated(nodes=1)
def test_a_successor_replaces_a_single_value_only_if_it_is_unseen(cluster, is_seen):
    def submit(_):
        (ref,) = ready([ftray.remote(**SPOT)(stamp).remote()])
        if is_seen:
            get(ftray.remote(**SPOT)(lambda piece: piece[0]).remote(ref))
        return [ref]

    scene = Scene(cluster)
    (ref,) = scene.in_owner(submit)
    scene.lose_owner_and_pieces(ref)
    outcome = ftray.get(ref, return_exceptions=True)
    assert isinstance(outcome, AttemptsDifferError) if is_seen else outcome[0] == "later"
