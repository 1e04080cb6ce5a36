"""Each outcome of a task whose attempts give different values (`lineage/comparison.py`)."""

from __future__ import annotations

import time

import pytest
from support.aimed_faults import Messages, isolation_of
from support.processes import wait_until
from support.simulation import QUICK_DEATHS, simulated

import ftray
from ftray.base import system
from ftray.base.wire.messages import CancelTask, ResolveObjects
from ftray.exceptions import AttemptsDifferError
from ftray.features.current_core import get_core
from ftray.util.state import list_cluster_events

pytestmark = pytest.mark.heavy

LARGE = 120_000
LIMIT_S = 60
SPOT = {"resources": {"spot": 0.01}, "num_cpus": 0}
STABLE = {"resources": {"stable": 0.01}, "num_cpus": 0}


def attempt():
    return ftray.get_runtime_context().get_attempt_number()


def stamp(size=LARGE):
    """A value that shows which attempt has made it, also in its bulk."""
    return attempt(), bytes([attempt()]) * size


@ftray.remote(**SPOT)
def draw():
    return stamp()


@ftray.remote(**SPOT, num_returns=2)
def deal(count=2, size=LARGE):
    return [stamp(size) for _ in range(count)]


@ftray.remote(**SPOT)
def origin(piece, seconds=0):
    time.sleep(seconds)
    return (ftray.get(piece[0]) if isinstance(piece, list) else piece)[0]


def start(cluster):
    cluster.add_node(1, {"stable": 1})
    return cluster.add_node(1, {"spot": 1})


def lose(cluster, node, *ready):
    ftray.wait(list(ready), num_returns=len(ready), fetch_local=False)
    cluster.kill_node(node)
    return cluster.add_node(1, {"spot": 1})


def get(refs):
    return ftray.get(refs, timeout=LIMIT_S)


@simulated(nodes=0)
def test_all_returns_are_replaced_together_if_none_was_used(cluster):
    node = start(cluster)
    large, small = ftray.remote(**SPOT, num_returns=2)(lambda: (stamp(), stamp(0))).remote()
    lose(cluster, node, large)
    assert [number for number, _ in get([small, large])] == [1, 1]


@pytest.mark.parametrize("count", [2, 8], ids=["objects", "slices"])
@simulated(nodes=0)
def test_a_timing_beside_equal_data_is_no_difference(cluster, count):
    node = start(cluster)
    make = ftray.remote(**SPOT, num_returns=count + 1)(lambda: [stamp(20_000), *[bytes(LARGE)] * count])
    timing, *blocks = make.remote()
    assert get(timing)[0] == 0
    lose(cluster, node, *blocks)
    assert get(blocks) == [bytes(LARGE)] * count


def record(size=LARGE):
    """An equal value in each attempt. The pickle of its class differs, as it does between workers with other pasts."""

    class Record(tuple):
        _loaded_in = "worker " * attempt()

    return Record((bytes(size),))


@pytest.mark.parametrize("count", [2, 8], ids=["objects", "slices"])
@simulated(nodes=0)
def test_equal_records_of_a_class_that_is_sent_by_value_are_no_difference(cluster, count):
    node = start(cluster)
    first, *others = ftray.remote(**SPOT, num_returns=count)(lambda: [record() for _ in range(count)]).remote()
    get(first)
    lose(cluster, node, *others)
    assert get(others) == [(bytes(LARGE),)] * (count - 1)


@simulated(nodes=0)
def test_an_equal_small_record_that_was_seen_lets_the_other_return_be_replaced(cluster):
    node = start(cluster)
    large, small = ftray.remote(**SPOT, num_returns=2)(lambda: (stamp(), record(0))).remote()
    get(small)
    lose(cluster, node, large)
    assert get(large)[0] == 1


@pytest.mark.parametrize("size", [0, LARGE])
@simulated(nodes=0)
def test_a_retried_generator_of_equal_records_goes_on(cluster, size):
    @ftray.remote(**SPOT)
    def stream():
        yield record(size)
        time.sleep(5)
        yield record(size)

    node = start(cluster)
    items = stream.remote()
    first = next(items)
    get(first)
    lose(cluster, node, first)
    assert get(list(items)) == [(bytes(size),)]


@pytest.mark.parametrize("count", [2, 8], ids=["objects", "slices"])
@pytest.mark.parametrize("is_listed", [False, True])
@simulated(nodes=0)
def test_unseen_readers_run_again_even_if_their_results_are_small(cluster, count, is_listed):
    node = start(cluster)
    pieces = deal.options(num_returns=count).remote(count)
    read = origin.options(**STABLE)
    first = read.remote([pieces.pop()] if is_listed else pieces.pop())
    doubled = ftray.remote(**STABLE)(lambda number, factor: number * factor).remote(first, ftray.put(2))
    del first
    lose(cluster, node, doubled)
    assert get([doubled, read.remote(pieces.pop())]) == [2, 1]


@pytest.mark.parametrize("count", [2, 8], ids=["objects", "slices"])
@pytest.mark.parametrize("timeout_s", [None, LIMIT_S])
@simulated(nodes=0)
def test_the_owner_gets_an_error_for_a_lost_return_after_it_has_seen_another(cluster, count, timeout_s):
    node = start(cluster)
    first, second, *others = deal.options(num_returns=count).remote(count)
    get(first)
    lose(cluster, node, second)
    for ref in (second, *others):
        with pytest.raises(AttemptsDifferError):
            ftray.get(ref, timeout=timeout_s)


@simulated(nodes=0)
def test_a_waiting_get_does_not_take_a_refused_slice_from_a_container_that_others_keep(cluster):
    node = start(cluster)
    make = ftray.remote(**SPOT, num_returns=8)(lambda: [stamp(), stamp(), *[bytes(LARGE)] * 6])
    first, second, *equal = make.remote()
    get(first)
    lose(cluster, node, second)
    with pytest.raises(AttemptsDifferError):
        get(second)
    assert get(equal) == [bytes(LARGE)] * 6


@simulated(nodes=0)
def test_the_exception_of_a_reader_is_not_combined_with_new_values(cluster):
    node = start(cluster)
    left, right = deal.remote()
    checked = ftray.remote(**STABLE)(lambda piece: 1 / piece[0]).remote(left)
    lose(cluster, node, checked)
    outcomes = ftray.get([checked, right], return_exceptions=True)
    assert isinstance(outcomes[0], ZeroDivisionError) and isinstance(outcomes[1], AttemptsDifferError)


@simulated(nodes=0)
def test_a_cancelled_reader_does_not_prevent_a_replacement(cluster):
    node = start(cluster)
    left, right = deal.remote()
    slow = origin.options(**STABLE).remote(left, 20)
    time.sleep(5)
    ftray.cancel(slow)
    lose(cluster, node, slow)
    assert get(right)[0] == 1


@simulated(nodes=0)
def test_a_running_reader_starts_again(cluster):
    node = start(cluster)
    left, right = deal.remote()
    slow = origin.options(**STABLE).remote(left, 5)
    time.sleep(1)
    lose(cluster, node, left)
    assert get([slow, origin.remote(right)]) == [1, 1]


@pytest.mark.parametrize("user", ["driver", "actor", "task without retries", "dropped task"])
@simulated(nodes=0)
def test_parts_of_two_attempts_are_never_combined(cluster, user):
    node = start(cluster)
    left, right = deal.remote()
    if user == "driver":
        used = origin.remote(left)
        get(used)
    elif user == "actor":
        actor = ftray.remote(**STABLE)(type("Sink", (), {"take": lambda self, piece: None})).remote()
        used = actor.take.remote(left)
    else:
        used = origin.options(max_retries=0 if "retries" in user else 3).remote(left)
    lose(cluster, node, used)
    if user == "dropped task":
        del used
    with pytest.raises(AttemptsDifferError, match=r"(?s)deal returned other values.*accept_differences") as caught:
        get(right)
    assert caught.value.function_name == "deal"
    del caught


@simulated(nodes=0)
def test_a_sampler_may_accept_differences(cluster):
    node = start(cluster)
    left, right = deal.options(accept_differences=True).remote()
    assert get(origin.remote(left)) == 0
    lose(cluster, node, right)
    assert get(right)[0] == 1


@simulated(nodes=0)
def test_a_single_value_that_was_seen_never_changes(cluster):
    node = start(cluster)
    ref = draw.remote()
    assert get(origin.remote(ref)) == 0
    lose(cluster, node, ref)
    with pytest.raises(AttemptsDifferError):
        get(ref)
    wait_until(lambda: "draw gave another result" in str(list_cluster_events()), LIMIT_S, "the event")


@pytest.mark.parametrize("shows", [False, True])
@simulated(nodes=0)
def test_a_freed_input_may_differ_if_the_lost_result_that_is_made_from_it_does_not(cluster, shows):
    node = start(cluster)
    drawn = draw.remote()
    copy = ftray.remote(**SPOT)(lambda piece: piece[1] if shows else bytes(LARGE))
    seen, unseen = copy.remote(drawn), copy.remote(drawn)
    del drawn
    get(origin.remote(seen))
    lose(cluster, node, seen, unseen)
    outcome = ftray.get(unseen, timeout=LIMIT_S, return_exceptions=True)
    assert isinstance(outcome, AttemptsDifferError) if shows else outcome == bytes(LARGE)


@pytest.mark.parametrize("comes_back", [True, False])
@simulated(nodes=0, settings={**QUICK_DEATHS, "heartbeat_timeout_ms": 6_000})
def test_a_differing_rerun_waits_for_a_suspect_node(cluster, comes_back):
    node = start(cluster)
    ref = draw.remote()
    assert get(origin.remote(ref)) == 0
    cluster.add_node(1, {"spot": 1})
    outage = isolation_of(cluster, node)
    outage.begin()
    later = origin.options(**STABLE).remote(ref)
    runs = get_core().reconstruction.references.runs
    wait_until(lambda: any(run.waits_for for run in runs.values()), LIMIT_S, "the rerun waits")
    if not comes_back:
        cluster.kill_node(node)
    outage.heal()
    outcome = ftray.get(later, timeout=LIMIT_S, return_exceptions=True)
    assert outcome == 0 if comes_back else isinstance(outcome, AttemptsDifferError)


@pytest.mark.parametrize("is_listed", [False, True])
@pytest.mark.parametrize("changes", [False, True])
@simulated(nodes=0)
def test_progress_counts_only_for_the_argument_that_it_was_made_from(cluster, changes, is_listed):
    @ftray.remote(**SPOT)
    def train(data):
        saved = ftray.load_progress(None)
        ftray.save_progress(origin.__wrapped__(data))
        time.sleep(0 if attempt() else 100)
        return saved

    node = start(cluster)
    data = ftray.remote(**SPOT, accept_differences=True)(lambda: stamp() if changes else (0, bytes(LARGE))).remote()
    result = train.remote([data] if is_listed else data)
    wait_until(lambda: get_core().progress_holder.slots, LIMIT_S, "a save")
    time.sleep(0.1)
    lose(cluster, node, data)
    assert get(result) == (None if changes else 0)


def crashing_items(size, differs_from):
    for number in range(4):
        yield number, number >= differs_from and attempt(), bytes(size)
        if number == 2 and not attempt():
            time.sleep(1)
            system.kill(system.getpid(), 9)


@pytest.mark.parametrize("size", [0, LARGE])
@simulated(nodes=0, driver_cpus=1)
def test_a_retry_replaces_unread_items_but_does_not_continue_other_ones(cluster, size):
    def rest_after_one(differs_from, **options):
        stream = ftray.remote(num_returns="streaming", **options)(crashing_items).remote(size, differs_from)
        get(next(stream))
        ftray.wait([stream.completed()])
        return [get(ref)[:2] for ref in stream]

    assert rest_after_one(2) == [(1, 0), (2, 1), (3, 1)]
    assert rest_after_one(0, accept_differences=True) == [(1, 0), (2, 0), (3, 1)]
    with pytest.raises(AttemptsDifferError, match="crashing_items yielded other items"):
        rest_after_one(0)


@pytest.mark.parametrize("size", [0, LARGE])
@simulated(nodes=0, driver_cpus=1)
def test_a_retry_replaces_yielded_returns_unless_one_was_seen(cluster, size):
    make = ftray.remote(num_returns=4)(crashing_items)
    assert [number for _, number, _ in get(make.remote(size, 0))] == [1] * 4
    refs = make.remote(size, 0)
    get(refs[0])
    with pytest.raises(AttemptsDifferError):
        get(refs[3])


@pytest.mark.parametrize(("differs", "is_read"), [(True, True), (True, False), (False, True)])
@simulated(nodes=0)
def test_returns_are_compared_without_the_references_inside_them(cluster, differs, is_read):
    @ftray.remote(**SPOT, num_returns=2)
    def deal_with_schema():
        schema = ftray.put("schema")
        return [(attempt() * differs, bytes([attempt() * differs]) * size, schema) for size in (0, LARGE)]

    node = start(cluster)
    small, large = deal_with_schema.remote()
    if is_read:
        assert get(small)[0] == 0
    lose(cluster, node, large)
    if differs and is_read:
        with pytest.raises(AttemptsDifferError):
            get(large)
    else:
        assert [(number, get(schema)) for number, _, schema in get([small, large])] == [(differs, "schema")] * 2


@pytest.mark.parametrize(("differs", "size"), [(True, 0), (True, LARGE), (False, LARGE)])
@simulated(nodes=1)
def test_items_are_compared_without_the_references_inside_them(cluster, differs, size):
    @ftray.remote(retry_exceptions=True)
    def stream():
        yield attempt() * differs, bytes(size), ftray.put("schema")
        time.sleep(1)
        yield 1 / attempt()

    items = stream.remote()
    assert get(next(items))[0] == 0
    rest = ftray.get(next(items), return_exceptions=True)
    assert isinstance(rest, AttemptsDifferError) if differs else rest == 1


@pytest.mark.parametrize("pause_s", [1, 10], ids=["it has ended", "it still runs"])
@simulated(nodes=0)
def test_a_rollback_gets_a_yielded_input_that_was_freed_before_its_task_ended(cluster, pause_s):
    @ftray.remote(**STABLE, num_returns=2)
    def deal_slowly():
        yield bytes(LARGE)
        time.sleep(pause_s)
        yield None

    node = start(cluster)
    left, right = deal.remote()
    read = ftray.remote(**STABLE)(lambda piece, _: piece[0]).remote(left, deal_slowly.remote()[0])
    time.sleep(2)
    lose(cluster, node, read)
    assert (get(right)[0], get(read)) == (1, 1)


@ftray.remote(**SPOT, max_retries=5)
def slow_stamps(counts=(4, 4, 4)):
    for _ in range(counts[attempt()]):
        yield stamp()
        time.sleep(5)


@pytest.mark.parametrize("taken", [1, 2, 3])
@pytest.mark.parametrize("has_readers", [False, True])
@simulated(nodes=0)
def test_a_retry_replaces_items_whose_references_were_taken_but_whose_values_are_unseen(cluster, taken, has_readers):
    node = start(cluster)
    items = slow_stamps.remote()
    copy = ftray.remote(**STABLE)(lambda item: item[:1]).remote if has_readers else lambda ref: ref
    refs = [copy(next(items)) for _ in range(taken)]
    ftray.wait([items])
    lose(cluster, node, *refs)
    assert [item[0] for item in get([*refs, *map(copy, items)])] == [1] * 4


def partly_replaced(cluster, **options):
    """Returns a stream with three taken items, of which the first has been replaced and then seen."""
    node = start(cluster)
    items = slow_stamps.remote(**options)
    refs = [next(items) for _ in range(3)]
    node = lose(cluster, node, *refs)
    assert get(refs[0])[0] == 1
    return node, items, refs


@simulated(nodes=0)
def test_a_dropped_stream_still_replaces_its_taken_items(cluster):
    refs = partly_replaced(cluster)[2]
    assert [number for number, _ in get(refs)] == [1] * 3


@pytest.mark.parametrize("is_dropped", [False, True])
@pytest.mark.parametrize("ending", ["dies", "yields fewer"])
@simulated(nodes=0)
def test_a_third_attempt_does_not_complete_a_replacement_that_was_seen(cluster, ending, is_dropped):
    node, items, refs = partly_replaced(cluster, counts=(4, 4 if ending == "dies" else 1, 4))
    if is_dropped:
        del items
    if ending == "dies":
        lose(cluster, node, refs[0])
    with pytest.raises(AttemptsDifferError):
        get(refs[2])


@pytest.mark.parametrize("use", ["none", "unseen reader", "seen"])
@pytest.mark.parametrize("ending", ["dropped", "raises"])
@simulated(nodes=0)
def test_the_items_of_a_stream_that_has_not_reached_its_end_are_replaced_together(cluster, ending, use):
    @ftray.remote(**SPOT, generator_backpressure_num_objects=1)
    def stream():
        for _ in range(3 if ending == "raises" else 1_000_000):
            yield stamp()
        raise ValueError

    node = start(cluster)
    items = stream.remote()
    refs = [next(items) for _ in range(3)]
    if ending == "raises":
        ftray.wait([items.completed()])
    del items
    if use != "none":
        refs[0] = ftray.remote(**STABLE)(lambda item: item[:1]).remote(refs[0])
    if use == "seen":
        get(refs[0])
    lose(cluster, node, *refs)
    if use == "seen":
        with pytest.raises(AttemptsDifferError):
            get(refs)
    else:
        assert len({item[0] for item in get(refs)}) == 1


@simulated(nodes=0)
def test_an_item_that_a_retry_has_made_again_survives_a_second_loss_without_its_generator(cluster):
    @ftray.remote(**SPOT, generator_backpressure_num_objects=1)
    def stream():
        while True:
            yield bytes(LARGE)

    node = start(cluster)
    items = stream.remote()
    first = next(items)
    assert get(ftray.remote(**STABLE)(lambda item: len(item)).remote(first)) == LARGE
    node = lose(cluster, node, first)
    for _ in range(5):
        next(items)
    ftray.cancel(items)
    lose(cluster, node, items.completed())
    assert get(first) == bytes(LARGE)


@pytest.mark.parametrize("returns", [2, "streaming"])
@simulated(nodes=0)
def test_a_value_that_pickling_changes_arrives_as_it_was_pickled_first(cluster, returns):
    class Careless:
        def __init__(self):
            self.data = bytearray(LARGE)
            self.cache = {}

        def __getstate__(self):
            self.data[0] += 1
            del self.cache
            return {"data": memoryview(self.data)}

    start(cluster)
    refs = ftray.remote(**SPOT, num_returns=returns)(lambda: [Careless(), Careless()]).remote()
    assert [get(ref).data[0] for ref in refs] == [1, 1]


@pytest.mark.parametrize("returns", [1, 3, "streaming"])
@simulated(nodes=0)
def test_a_digest_does_not_call_getstate_again(cluster, returns):
    class Versioned:
        version = 0

        def __getstate__(self):
            self.version += 1
            return {"version": self.version, "data": bytes(LARGE)}

    @ftray.remote(**SPOT, max_task_retries=1)
    class Source:
        def __init__(self):
            self.value = Versioned()

        def read(self):
            return self.value if returns == 1 else [self.value] * 3

    start(cluster)
    source = Source.remote()
    calls = [source.read.options(num_returns=returns).remote() for _ in range(2)]
    refs = calls if returns == 1 else [ref for call in calls for ref in call]
    assert [get(ref).version for ref in refs] == list(range(1, len(refs) + 1))


def labelled(size):
    """An equal value in each attempt. Its labels are one object only in the first."""
    label = "label"
    return [label, "".join(label) if attempt() else label, bytes(size)]


@pytest.mark.parametrize("count", [2, 8], ids=["objects", "slices"])
@simulated(nodes=0)
def test_returns_whose_strings_are_shared_in_another_way_are_no_difference(cluster, count):
    node = start(cluster)
    first, *others = ftray.remote(**SPOT, num_returns=count)(lambda: [labelled(LARGE)] * count).remote()
    seen = get(first)
    lose(cluster, node, *others)
    assert get(others) == [seen] * (count - 1)


@pytest.mark.parametrize("size", [0, LARGE])
@simulated(nodes=0, driver_cpus=1)
def test_items_whose_strings_are_shared_in_another_way_are_no_difference(cluster, size):
    @ftray.remote(retry_exceptions=True)
    def stream():
        yield labelled(size)
        time.sleep(5)
        yield 1 // attempt()

    assert [get(ref) for ref in stream.remote()] == [["label", "label", bytes(size)], 1]


@simulated(nodes=0)
def test_a_lost_item_of_a_stream_whose_retry_has_differed_names_that_cause(cluster):
    @ftray.remote(**SPOT)
    def stream():
        yield stamp()
        time.sleep(5)

    node = start(cluster)
    items = stream.remote()
    first = next(items)
    get(origin.remote(first))
    lose(cluster, node, first)
    for ref in (next(items), first):
        time.sleep(10)  # The stopped attempt ends meanwhile.
        with pytest.raises(AttemptsDifferError):
            get(ref)


@simulated(nodes=0)
def test_the_death_of_a_stream_that_has_differed_is_no_unhandled_error(cluster):
    @ftray.remote(**SPOT)
    def stream():
        yield stamp()
        time.sleep(20)

    node = start(cluster)
    items = stream.remote()
    get(origin.remote(first := next(items)))
    node = lose(cluster, node, first)
    with pytest.raises(AttemptsDifferError):
        get(next(items))
    lose(cluster, node, first)
    time.sleep(15)
    assert not [line for line in cluster.world.sim.log if "Unhandled error" in line]


@simulated(nodes=0)
def test_a_successor_compares_with_its_predecessors_digests(cluster):
    @ftray.remote(**STABLE, max_calls=1)
    def plan():
        left, right = deal.remote()
        ftray.get(origin.remote(left))
        return [right]

    node = start(cluster)
    (right,) = get(plan.remote())
    time.sleep(2)
    lose(cluster, node, right)
    with pytest.raises(AttemptsDifferError):
        get(right)


@simulated(nodes=0)
def test_the_late_cancellation_of_an_earlier_attempt_does_not_cancel_the_task(cluster):
    @ftray.remote(**SPOT, retry_exceptions=True, max_retries=1)
    def work():
        assert attempt() > 0
        time.sleep(20)
        return attempt()

    start(cluster)
    ref = work.remote()
    core = get_core()
    assert not ftray.wait([ref], timeout=10)[0]
    with core.runtime.lock:
        (lease,) = [each for each in core.submitter.dispatcher.leases.values() if each.inflight]
        (task_id,) = lease.inflight
        core.peers.link_to(lease.worker_id, lease.endpoint).send(CancelTask(task_id, False, False, 0, True))
        core.runtime.flush()
    assert get(ref) == 2


@pytest.mark.parametrize("reader", ["owner", "task", "borrower"])
@simulated(nodes=0)
def test_a_reader_that_waits_for_a_slice_gets_its_replacement(cluster, reader):
    node = start(cluster)
    pieces = deal.options(num_returns=20).remote(20, 20_000)
    lose(cluster, node, *pieces)
    if reader != "owner":
        assert get(origin.remote(pieces[3] if reader == "task" else [pieces[3]])) == 1
    assert {number for number, _ in get(pieces)} == {1}


@simulated(nodes=0)
def test_a_borrower_poll_does_not_make_the_arguments_of_a_running_reader_seen(cluster):
    def worker_id():
        return ftray.get_runtime_context().get_worker_id()

    @ftray.remote(**SPOT)
    def call_and_lend():
        return ftray.get(ftray.remote(**STABLE)(worker_id).remote()), ftray.put("for a successor")

    @ftray.remote(**STABLE)
    def read_slowly(pieces):
        number, _ = ftray.get(pieces[0])
        time.sleep(10)  # The work, in virtual time, during which the borrower poll arrives.
        return number

    node = start(cluster)
    stable = cluster.nodes[0]
    first, second = deal.remote()
    called, lent = get(call_and_lend.remote())
    wait_until(lambda: not stable.node.raylet.leases.by_id, LIMIT_S, "the called worker is idle")
    result = read_slowly.remote([first])
    wait_until(lambda: get_core().objects.uses.tasks[first.task_id().binary()].is_lent, LIMIT_S, "the piece is read")
    assert get_core().peers.tasks_at(bytes.fromhex(called))
    borrower_poll = Messages().before("send", "BorrowerPollAnswer", on=stable)
    lose(cluster, node, second)
    borrower_poll.wait()
    assert get(lent) == "for a successor"
    assert get([origin.options(**STABLE).remote(second), result]) == [1, 1]


@simulated(nodes=0)
def test_a_request_that_its_tasks_reply_has_overtaken_does_not_make_the_value_seen(cluster):
    @ftray.remote(**STABLE)
    def read(pieces):
        return ftray.get(pieces[0])[0]

    def ask_again(object_id, task_id, owner, endpoint):
        """Sends the reader's request as it would arrive after a delay."""
        core = get_core()
        with core.runtime.lock:
            core.peers.link_to(owner, endpoint).send(ResolveObjects((object_id,), task_id))
            core.runtime.flush()

    node = start(cluster)
    first, second = deal.remote()
    result = read.remote([first])
    ftray.wait([result])
    runtime = get_core().runtime
    answered = Messages().before("receive", "ObjectResolved")
    names = first.binary(), result.task_id().binary(), runtime.worker_id, runtime.endpoint
    get(ftray.remote(**STABLE)(ask_again).remote(*names))
    answered.wait()
    lose(cluster, node, second)
    assert get([origin.options(**STABLE).remote(second), result]) == [1, 1]
