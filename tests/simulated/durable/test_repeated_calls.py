"""Work that runs again makes each call of a durable actor once, without keys, or fails with an error."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import namedtuple
from dataclasses import dataclass
from functools import partial
from unittest.mock import patch

import numpy as np
import pytest
from support.processes import wait_for_file, wait_until
from support.simulated.durable_actors import LARGE, SPOT, add_spot, die, get
from support.simulation import simulated

import ftray
from ftray.base import system
from ftray.driver import job_outcome, joining
from ftray.exceptions import ActorDiedError, RepeatedCallError
from ftray.features.current_core import get_core
from ftray.owner.state import OwnerState
from ftray.util.multiprocessing import Pool
from ftray.util.queue import Queue

SMALL_JOURNAL = {"journal_calls_max": 100}


@ftray.remote(durable=True)
class Till:
    def __init__(self):
        self.rows = []
        self.note = None

    def add(self, row=None):
        self.rows.append(row)
        return len(self.rows)

    def open(self):
        self.rows.append("open")

    def box(self, value):
        self.rows.append("box")
        return [ftray.put(value)], bytes(LARGE)

    def clear(self):
        del self.rows[:]

    def fail(self, below=1000):
        self.rows.append("fail")
        if len(self.rows) < below:
            raise KeyError(len(self.rows))
        return len(self.rows)

    @ftray.method(idempotent=True)
    def set_note(self, note):
        self.note = note

    def read(self, ignored=None):
        return self.rows

    def run(self, function, *args):
        return function(*args)


def attempt():
    return ftray.get_runtime_context().get_attempt_number()


def twice(function, **options):
    """Runs a function in a task whose first attempt crashes after it."""

    def task(passed):
        result = passed()
        if not attempt():
            die()
        return result

    return get(ftray.remote(num_cpus=0, **options)(task).remote(function))


def call(function, *args):
    return function(*args)


def in_a_task(function, *args, **options):
    return ftray.remote(num_cpus=0, **options)(call).remote(function, *args)


def journal_size(till):
    def size(_):
        log = get_core().execution.state.actor.calls.log
        return len(log.journal.items) + len(log.journal_callers.items)

    return get(till.__ftray_call__.remote(size))


@dataclass
class Order:
    lines: dict


@simulated()
def test_a_retry_gets_the_first_outcomes(cluster):
    def work():
        counts = [get(till.add.remote()) for _ in range(3)]
        with pytest.raises(KeyError, match="4"):
            get(till.fail.remote())
        (inner,), large = get(till.box.remote("boxed"))
        if not attempt():
            ftray.kill(till, no_restart=False)
        return counts, get(inner), len(large), get(till.add.remote("last")) if attempt() else None

    till = Till.remote()
    assert twice(work) == ([1, 2, 3], "boxed", LARGE, 6)
    assert get(till.read.remote()) == [None, None, None, "fail", "box", "last"]


def retried(function, where):
    """Runs a function until it no longer raises KeyError: as a task, a task's subtask, or the block of an item."""
    if where == "subtask":
        function = partial(lambda inner: get(in_a_task(inner)), function)
    if where != "block":
        return get(in_a_task(function, retry_exceptions=[KeyError]))
    queue = Queue()
    queue.put("item")
    while True:
        with contextlib.suppress(KeyError), queue.take():
            return function()


@pytest.mark.parametrize("where", ["task", "subtask", "block"])
@simulated()
def test_a_retry_for_the_error_of_a_call_makes_that_call_again(cluster, where):
    def work():
        first = get(till.add.remote("first"))
        with contextlib.suppress(KeyError):
            get(till.fail.remote())
        return first, get(till.fail.remote(below=5))

    till = Till.remote()
    assert retried(work, where) == (1, 5)
    assert get(till.read.remote()) == ["first", "fail", "fail", "fail", "fail"]


@simulated()
def test_a_retry_makes_each_call_again_whose_error_is_in_its_group(cluster):
    def work():
        errors = []
        for below in 3, 4:
            try:
                get(till.fail.remote(below))
            except KeyError as error:
                errors.append(error)
        if errors:
            raise ExceptionGroup("the calls", errors)
        return attempt()

    till = Till.remote()
    assert get(in_a_task(work, retry_exceptions=True)) == 1


@simulated()
def test_the_call_whose_error_was_retried_is_not_missed_after_a_restart_of_the_actor(cluster):
    def work():
        count = get(till.fail.remote(below=2))
        ftray.kill(till, no_restart=False)
        get(till.read.remote())
        return count

    till = Till.remote()
    assert retried(work, "task") == 2


def fail_once(path):
    if not path.exists():
        path.touch()
        raise KeyError("the first attempt")


def clear(till):
    get(till.clear.remote())


CLEANUPS = {
    "call": clear,
    "unanswered call": lambda till: till.clear.remote(),
    "subtask": lambda till: get(in_a_task(clear, till)),
    "other actor": lambda till: get(ftray.get_actor("desk").run.remote(clear, till)),
}


@pytest.mark.parametrize("where", ["task", "subtask", "block"])
@pytest.mark.parametrize("cleanup", CLEANUPS)
@simulated()
def test_a_retry_does_not_trust_a_call_that_the_cleanup_has_undone(cluster, tmp_path, where, cleanup):
    def work():
        get(till.open.remote())
        try:
            fail_once(tmp_path / "failed")
        finally:
            CLEANUPS[cleanup](till)
            get(till.read.remote())

    till = Till.remote()
    _desk = Till.options(name="desk").remote()
    with pytest.raises(RepeatedCallError, match="Till.(clear|run) from an `except` or `finally`"):
        retried(work, where)


@pytest.mark.parametrize("where", ["task", "block"])
@simulated()
def test_a_retry_does_not_act_on_a_result_that_was_undone(cluster, tmp_path, where):
    def work():
        get(till.open.remote())
        try:
            fail_once(tmp_path / "failed")
            get(till.add.remote("loan"))
        except KeyError:
            clear(till)
            raise

    till = Till.remote()
    with pytest.raises(RepeatedCallError, match="Till.open has had its effect .* called Till.clear"):
        retried(work, where)
    assert get(till.read.remote()) == []


@pytest.mark.parametrize("is_answered", [True, False])
@simulated()
def test_a_cleanup_is_known_after_a_crash_and_a_restart_of_the_actor(cluster, is_answered):
    def work():
        get(in_a_task(lambda: get(till.open.remote())))
        with contextlib.suppress(ZeroDivisionError):
            try:
                1 / attempt()
            finally:
                cleared = till.clear.remote()
                if is_answered or not attempt():
                    get(cleared)
        if not attempt():
            ftray.kill(till, no_restart=False)

    till = Till.remote()
    with pytest.raises(RepeatedCallError, match="Till.clear from an"):
        twice(work)


@simulated()
def test_a_retry_may_fail_and_clean_up_in_the_same_way(cluster):
    def work():
        place = get(till.add.remote("holder"))
        try:
            raise KeyError("each attempt")
        except KeyError:
            get(in_a_task(clear, till))
            till.open.remote()
        return place, get(till.read.remote())

    till = Till.remote()
    assert twice(work) == (1, ["open"])


@simulated()
def test_a_cleanup_without_an_earlier_change_of_its_actor_is_repeated(cluster, tmp_path):
    def work():
        get(till.add.remote("paid"))
        try:
            fail_once(tmp_path / "failed")
        finally:
            get(till.read.remote())
            get(tracker.add.remote("ended"))

    till, tracker = Till.remote(), Till.remote()
    retried(work, "task")
    assert get([till.read.remote(), tracker.read.remote()]) == [["paid"], ["ended"]]


@simulated()
def test_a_retry_fails_if_its_new_call_has_run_after_the_cleanup_that_follows_it(cluster):
    def work():
        get(till.open.remote())
        if attempt():
            get(till.add.remote("sale"))
        get(till.clear.remote())
        if not attempt():
            raise KeyError("the first attempt")

    till = Till.remote()
    with pytest.raises(RepeatedCallError, match="after its new call of add the call of Till.clear"):
        retried(work, "task")


@simulated()
def test_a_handler_that_has_gone_on_is_no_cleanup(cluster):
    def work():
        place = get(till.add.remote("first"))
        try:
            raise ValueError
        except ValueError as error:
            handled = error
            get(till.add.remote("handled"))
        if not attempt():
            raise KeyError(handled)
        return place

    till = Till.remote()
    assert retried(work, "task") == 1
    assert get(till.read.remote()) == ["first", "handled"]


@pytest.mark.parametrize("key", [None, "order"])
@simulated()
def test_a_call_keeps_its_id_if_the_actor_dies_with_its_caller(cluster, tmp_path, key):
    def send():
        (tmp_path / ftray.get_runtime_context().get_call_id()).touch()
        if not ftray.get_runtime_context().was_current_actor_reconstructed:
            wait_for_file(tmp_path / "lost")
            die()
        return "sent"

    def work():
        sent = till.run.options(idempotency_key=key).remote(send)
        if not attempt():
            wait_until(lambda: any(tmp_path.iterdir()))
            die()
        (tmp_path / "lost").touch()
        return get(sent)

    till = Till.remote()
    assert get(in_a_task(work)) == "sent"
    assert len(list(tmp_path.iterdir())) == 2


@simulated()
def test_arguments_count_by_their_values(cluster):
    def work():
        names = ["a", "b"][:: 1 if attempt() else -1]
        rows = [
            Order({name: np.arange(3) for name in names}),
            {ord(name): set(names) for name in names},
            bytes(LARGE),
            ftray.put("put"),
            [ftray.put("small"), ftray.put(bytes(LARGE))],
            in_a_task(lambda ignored: "result", time.time()),
        ]
        return get([till.add.remote(row) for row in rows[:: 1 if attempt() else -1]])

    till = Till.remote()
    assert twice(work) == [6, 5, 4, 3, 2, 1]


@pytest.mark.parametrize("second", ["another call", "unanswered call", "no call", "subtask", "unawaited subtask"])
@simulated()
def test_an_attempt_that_strays_fails_and_is_not_retried(cluster, second):
    def work():
        if "subtask" in second:
            ref = in_a_task(lambda: get(till.add.remote(time.time())))
            return [ref] if attempt() and "unawaited" in second else [get(ref)]
        if not attempt() or second != "no call":
            ref = till.add.remote(attempt())
            return [] if attempt() and "unanswered" in second else [get(ref)]

    till = Till.remote()
    with pytest.raises(RepeatedCallError, match=r"has not repeated a call of Till\.add.*idempotent=True"):
        get(twice(work, retry_exceptions=True))
    assert len(get(till.read.remote())) <= 2


@pytest.mark.parametrize("every", [None, 50])
@simulated()
def test_reads_idempotent_methods_keys_and_accepted_differences_do_not_count(cluster, every):
    def work():
        before = len(get(till.read.remote()))
        get([till.read.remote(time.time()) for _ in range(100 - 50 * attempt())])
        get([till.set_note.remote(time.time()), till.add.options(idempotency_key=str(attempt())).remote()])
        return before

    till = Till.options(checkpoint_every=every).remote()
    assert twice(work) in ((0, 1) if every else (1,))  # With a log of calls, a batch of reads may count as changes.
    assert twice(lambda: get(till.add.remote(time.time())), accept_differences=True) == 4


@pytest.mark.parametrize("run", [call, lambda *args: get(in_a_task(*args))], ids=["itself", "subtasks"])
@simulated()
def test_a_call_that_changed_nothing_neither_sees_nor_undoes_what_followed(cluster, run):
    def work():
        run(lambda: get(till.clear.remote()))
        before = get(till.read.remote())
        for row in {"a", "b"}.difference(before):
            run(lambda row: get(till.add.remote(row)), row)
        return before, sorted(get(till.read.remote()))

    till = Till.remote()
    assert twice(work) == ([], ["a", "b"])


@ftray.remote(durable=True)
class Weights:
    def __init__(self, size_bytes):
        self.values = np.zeros(size_bytes // 8)

    def read(self):
        return self.values

    def apply(self, step):
        self.values += step


@pytest.mark.parametrize("applies_in_subtask", [False, True])
@pytest.mark.parametrize("size_bytes", [40_000, LARGE])
@simulated()
def test_a_retry_gets_the_large_reads_from_which_its_changes_were_computed(cluster, size_bytes, applies_in_subtask):
    def apply(step):
        get(weights.apply.remote(step))

    def train():
        for _ in range(3):
            step = get(weights.read.remote())[0] + 1
            get(in_a_task(apply, step)) if applies_in_subtask else apply(step)

    weights = Weights.remote(size_bytes)
    twice(train)
    assert set(get(weights.read.remote())) == {7}


SMALL_READS = {"held_state_bytes_max": 32 * 4 * 100_000, "journal_calls_max": 400}
"""Leaves room for 100 KB of reads, and for 100 of them."""


@ftray.remote(durable=True)
class Series:
    def __init__(self, size_bytes):
        self.steps = 0
        self.size_bytes = size_bytes

    def step(self):
        self.steps += 1

    def present(self, shard=0):
        return self.steps, bytes(self.size_bytes)

    def constant(self, shard=0):
        return shard, bytes(self.size_bytes)


@pytest.mark.parametrize(
    ("size_bytes", "steps", "shards"), [(1, 150, 1), (20_000, 8, 1), (40_000, 4, 1), (40_000, 1, 3), (LARGE, 2, 1)]
)
@simulated(settings=SMALL_READS)
def test_a_retry_fails_if_a_forgotten_read_now_has_another_result(cluster, size_bytes, steps, shards):
    def work(method):
        series = []
        for _ in range(steps):
            series += [get(getattr(actor, method).remote(shard))[0] for shard in range(shards)]
            get(actor.step.remote())
        return series

    actor = Series.remote(size_bytes)
    assert twice(partial(work, "constant")) == list(range(shards)) * steps
    with pytest.raises(RepeatedCallError, match="Series.present .*read_only=True"):
        twice(partial(work, "present"))
    assert get(actor.present.remote())[0] == 2 * steps


@simulated()
def test_a_retry_polls_only_twice_and_its_last_read_is_fresh(cluster):
    def work():
        polls = 1
        while not get(till.read.remote()):
            polls += 1
            time.sleep(0.1)
        get(till.add.remote("own"))
        rows = get(till.read.remote())
        time.sleep(0 if attempt() else 2)
        return polls, rows

    till = Till.remote()
    result = in_a_task(twice, work)
    for row in ("first", "second"):
        time.sleep(1.5)
        get(till.add.remote(row))
    assert get(result) == (2, ["first", "own", "second"])


@simulated()
def test_a_generator_and_a_thread_repeat_their_calls(cluster):
    def rows(till, strays):
        for row in range(3):
            yield get(till.add.remote(row + strays * attempt())) * 0
        if not attempt():
            die()

    def calls():
        get(till.add.remote("thread"))
        get(in_a_task(lambda: get(till.open.remote())))

    def in_a_thread():
        thread = system.Thread(target=calls)
        thread.start()
        thread.join()

    till = Till.remote()
    assert len(get(list(ftray.remote(rows).remote(till, 0)))) == 3
    twice(in_a_thread)
    assert get(till.read.remote()) == [0, 1, 2, "thread", "open"]
    with pytest.raises(RepeatedCallError):
        get(list(ftray.remote(rows).remote(till, 10)))


@simulated()
def test_subtasks_keep_their_own_outcomes_and_may_get_other_arguments(cluster):
    def subtask(name, ignored):
        return get(till.add.remote()), get(till.add.remote(name))

    def reordered():
        return [get(in_a_task(subtask, name, 0)) for name in ("bca" if attempt() else "ab")]

    till = Till.remote()
    assert twice(reordered) == [(3, 4), (5, 6), (1, 2)]
    assert twice(lambda: [get(in_a_task(subtask, name, time.time())) for name in "de"]) == [(7, 8), (9, 10)]


@simulated()
def test_a_subtask_that_only_an_outer_attempt_has_had_keeps_its_outcome(cluster):
    def subtask(name):
        return name, get(till.add.remote())

    def inner(orders):
        return [get(in_a_task(subtask, name)) for name in orders[attempt()]]

    def outer():
        return twice(partial(inner, ["a", "ba"])) if attempt() else inner(["ab"])

    till = Till.remote()
    assert twice(outer) == [("b", 2), ("a", 1)]


@simulated()
def test_an_attempt_that_outlives_its_successor_adds_nothing(cluster, tmp_path):
    def late(is_first):
        if is_first:
            wait_for_file(tmp_path / "go")
        (tmp_path / str(is_first)).write_text(str(get(till.add.remote())))

    def parent():
        ref = in_a_task(late, not attempt())
        return 1 / attempt(), get(ref)

    till = Till.remote()
    get(in_a_task(parent, retry_exceptions=True))
    time.sleep(5)
    (tmp_path / "go").touch()
    wait_for_file(tmp_path / "True")
    assert get(till.read.remote()) == [None]


@simulated(nodes=1)
def test_a_reconstruction_repeats_its_calls_and_then_the_journal_is_freed(cluster):
    till = Till.remote()
    get(till.read.remote())
    host = add_spot(cluster)
    refs = [in_a_task(lambda: (get(till.add.remote()), bytes(LARGE)), **SPOT) for _ in range(2)]
    ftray.wait(refs, num_returns=2, fetch_local=False)
    del refs[0]
    get(in_a_task(lambda: get(in_a_task(lambda: get(till.box.remote(1))[1][:1]))))
    wait_until(lambda: journal_size(till) == 2, 20, "only the task with lineage is remembered")
    cluster.kill_node(host)
    add_spot(cluster)
    assert get(refs[0])[0] in (1, 2)
    assert len(get(till.read.remote())) == 3


@simulated(settings=SMALL_JOURNAL)
def test_past_the_bound_only_a_repetition_without_progress_fails(cluster):
    def work(saves):
        get(till.open.remote())
        for block in range(ftray.load_progress(0), 30):
            for _ in range(10):
                till.add.remote()
            if block == 27 and not attempt():
                get(till.read.remote())
                return
            if saves and block % 5 == 4:
                ftray.save_progress(block + 1)
        return len(get(till.read.remote()))

    till = Till.remote()
    assert twice(lambda: work(saves=True)) == 301
    assert journal_size(till) <= 110
    with pytest.raises(RepeatedCallError, match="remembers 100 calls.*Save progress"):
        twice(lambda: [get(till.add.remote()) for _ in range(200)])
    assert len(get(till.read.remote())) == 501


@simulated(settings=SMALL_JOURNAL)
def test_the_lost_calls_of_finished_subtasks_fail_only_a_retry_of_their_parent(cluster):
    def parent():
        for _ in range(3):
            get([in_a_task(lambda: get(till.add.remote())) for _ in range(60)])
            time.sleep(2)
        assert journal_size(till) < 250
        assert twice(lambda: get(till.add.remote())) == 181

    till = Till.remote()
    with pytest.raises(RepeatedCallError, match="remembers 100 calls"):
        twice(parent)
    assert len(get(till.read.remote())) == 181


@simulated()
def test_a_retried_producer_puts_each_item_once(cluster):
    queue = Queue(durable=True)
    twice(lambda: [queue.put(item) for item in "aab"[: 2 + attempt()]] and queue.qsize())
    assert queue.get_nowait_batch(queue.qsize()) == ["a", "a", "b"]


@simulated()
def test_the_subtasks_of_a_durable_actor_repeat_their_calls(cluster, tmp_path):
    def subtask():
        get(till.add.remote())
        wait_for_file(tmp_path / "go")

    till, other = Till.remote(), Till.remote()
    (ref,) = get(other.run.remote(lambda: [in_a_task(subtask)]))
    wait_until(lambda: get(till.read.remote()), 10, "the first attempt has called")
    time.sleep(2)
    ftray.kill(other, no_restart=False)
    get(other.read.remote())
    time.sleep(2)
    (tmp_path / "go").touch()
    get(ref)
    assert get(till.read.remote()) == [None]


def run_starts(cluster, *starts):
    """Runs each function as a start of one job, and returns the error with which the last one ends."""
    errors = []

    def drive(number):
        core = cluster.world.join_as_driver()
        core.repetitions.begin_job(b"job", b"", is_restart=number > 0)
        with contextlib.suppress(KeyError):
            starts[number](ftray.get_actor("till"))
        errors.append(job_outcome.unrepeated_call(core))
        joining.leave(core, node_ends=False)

    for number in range(len(starts)):
        process = cluster.world.cluster.home.machine.spawn("driver", lambda number=number: drive(number))
        wait_until(lambda process=process: not process.alive, 60, "the driver ends")
    return errors[-1]


@simulated()
def test_a_restarted_job_that_leaves_out_a_call_fails(cluster):
    def start(rows):
        return lambda found: get([in_a_task(lambda row: get(found.add.remote(row)), row) for row in rows])

    till = Till.options(name="till", lifetime="detached").remote()
    assert "the job has run again" in str(run_starts(cluster, start("ab"), start("bc")))
    assert sorted(get(till.read.remote())) == ["a", "b", "c"]
    ftray.kill(till)


@simulated()
def test_the_tasks_of_a_restarted_job_are_known_by_the_values_of_their_arguments(cluster):
    def start(names):
        def run(found):
            order = namedtuple("Order", "name")  # It is pickled by value, with another id in each start.
            draw = ftray.remote(lambda till, order: get(till.add.remote()))
            tickets.append({name: get(draw.remote(found, order(name))) for name in names})

        return run

    tickets = []
    till = Till.options(name="till", lifetime="detached").remote()
    assert run_starts(cluster, start("ab"), start("bca")) is None
    assert tickets[1] == {"a": 1, "b": 2, "c": 3}
    ftray.kill(till)


@pytest.mark.parametrize("every", [None, 100])
@simulated()
def test_a_read_after_a_restart_of_the_actor_does_not_count(cluster, every):
    def work():
        get(till.add.remote("rows"))  # In the restored state, this string is no longer the attribute's name.
        if not attempt():
            ftray.kill(till, no_restart=False)
            get(till.read.remote())

    till = (Till.options(checkpoint_every=every) if every else Till).remote()
    twice(work)


@pytest.mark.parametrize("durable", [False, True])
@simulated()
def test_the_block_of_an_item_repeats_the_calls_of_its_earlier_delivery(cluster, durable):
    def consume():
        while queue.unfinished():
            with queue.take() as item:
                count = get(till.add.remote("equal"))
                till.add.remote(f"{item} {count}")
                if item == "b" and not attempt():
                    time.sleep(0.1)
                    die()
            get(till.add.remote(f"outside {time.time()}"))

    async def stray():
        for row in range(2):
            with contextlib.suppress(KeyError):
                async with queue.take():
                    till.add.remote(row)
                    await asyncio.sleep(0.1)
                    {1: None}[row]

    till = Till.remote()
    queue = Queue(durable=durable)
    queue.put_nowait_batch(list("abc"))
    get(in_a_task(consume))
    rows = [row for row in get(till.read.remote()) if "outside" not in row]
    assert rows[:4] == ["equal", "a 1", "equal", "b 4"] and len(rows) == 6
    queue.put("d")
    with pytest.raises(RepeatedCallError, match="the block of an item"):
        get(in_a_task(lambda: asyncio.run(stray())))
    assert not queue.unfinished()


@pytest.mark.parametrize("crashes", [False, True], ids=["its owner refuses its end", "it has a successor"])
@simulated()
def test_the_calls_of_an_unfinished_block_are_remembered_until_a_late_delivery(cluster, crashes):
    def consume(crashes):
        with queue.take() as item:
            get(till.add.remote(item))
            if crashes:
                get(shelf.set_note.remote([ftray.put(0)]))
                die()

    def refuse_ends(state, task_id, attempt, use):
        return None if use == "finish" else on_uses_get(state, task_id, attempt, use)

    till, shelf = Till.remote(), Till.remote()
    queue = Queue()
    queue.put("a")
    on_uses_get = OwnerState.on_uses_get
    with patch.object(OwnerState, "on_uses_get", refuse_ends):
        ftray.wait([in_a_task(consume, crashes, max_retries=0)])
    time.sleep(5)  # In virtual time, the actor reviews its journal before the item is delivered again.
    get(in_a_task(consume, False))
    assert get(till.read.remote()) == ["a"]


@simulated()
def test_a_block_may_take_a_token_and_put_it_back(cluster):
    def work():
        with items.take():
            with tokens.take() as token:
                pass
            tokens.put(token)
            if not attempt():
                die()

    items, tokens = Queue(), Queue(durable=True)
    items.put("item")
    tokens.put("token")
    twice(work)
    assert tokens.qsize() == 1


@simulated()
def test_a_consumer_with_get_repeats_nothing(cluster):
    till = Till.remote()
    queue = Queue(durable=True)
    queue.put_nowait_batch([1, 1])
    assert twice(lambda: get(till.add.remote(queue.get())), max_retries=1) == 2


def add_and_die(till):
    get(till.add.remote())
    die()


@simulated()
def test_a_pool_does_not_retry_a_call_that_has_changed_an_actor(cluster):
    till = Till.remote()
    with Pool(1, ray_remote_args={"num_cpus": 1}) as pool, pytest.raises(ActorDiedError, match="a durable actor"):
        pool.apply(add_and_die, (till,))
    assert get(till.read.remote()) == [None]
