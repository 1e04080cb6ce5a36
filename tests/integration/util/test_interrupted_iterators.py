"""Neither a signal handler's exception nor another thread costs a pool or an iterator a result."""

from __future__ import annotations

import textwrap

import pytest
from support.processes import run_driver

PRELUDE = """
import itertools
from ftray.util import ActorPool, as_completed, map_unordered
from ftray.util.multiprocessing import Pool

class Interrupt(Exception):
    pass

def raise_interrupt(*_):
    raise Interrupt

MODULES = tuple(
    f"ftray.{name}" for name in
    ("util.multiprocessing.pool", "util.multiprocessing.results", "util.completion", "util.actor_pool", "api.objects")
)

def interrupt_at(point, action):
    "Sends a signal at one of the points where Python runs handlers, and then repeats the action. False past the last."
    points = itertools.count()
    has_sent = False

    def on_event(frame, event, _):
        nonlocal has_sent
        if event in ("call", "c_return") and frame.f_globals["__name__"] in MODULES and next(points) == point:
            has_sent = True
            signal.raise_signal(signal.SIGUSR1)

    try:
        sys.setprofile(on_event)
        action()
        sys.setprofile(None)
        while has_sent:  # A deferred handler must still run.
            time.sleep(0.001)
    except Interrupt:
        sys.setprofile(None)
        action()
    return has_sent

ftray.init(num_cpus=1)
signal.signal(signal.SIGUSR1, raise_interrupt)
"""

ITERATORS = {
    "imap": ("pool = Pool(1)", "pool.imap(abs, range(3))"),
    "imap_unordered": ("pool = Pool(1)", "pool.imap_unordered(abs, range(3), 2)"),
    "as_completed": ("make = ftray.remote(lambda n: n)", "as_completed([make.remote(n) for n in range(3)])"),
    "map_unordered": ("make = ftray.remote(lambda n: n)", "map_unordered(make, range(3), backpressure_size=2)"),
    "ActorPool": (
        "Maker = ftray.remote(type('Maker', (), {'make': lambda self, n: n}))\n"
        "actors = [Maker.options(num_cpus=0).remote() for _ in range(3)]",
        "ActorPool(actors).map(lambda actor, n: actor.make.remote(n), range(3))",
    ),
    "ActorPool with a queue": (
        "actor = ftray.remote(type('Maker', (), {'make': lambda self, n: n})).remote()",
        "ActorPool([actor]).map(lambda actor, n: actor.make.remote(n), range(3))",
    ),
}


def run(*parts):
    run_driver("\n".join([PRELUDE, *map(textwrap.dedent, parts), "ftray.shutdown()"])).close()


@pytest.mark.parametrize("name", ITERATORS)
def test_an_interrupted_iterator_goes_on_with_all_its_results(name):
    setup, iterator = ITERATORS[name]
    run(
        setup,
        f"""
        for point in itertools.count():
            results, iterator = [], {iterator}
            has_sent = interrupt_at(point, lambda: results.extend(iterator))
            assert sorted(results) == [0, 1, 2], (point, results)
            if not has_sent:
                break
        assert point > 5
        """,
    )


@pytest.mark.parametrize("has_called", [False, True])
def test_an_actor_pool_repeats_an_interrupted_fn_unless_it_has_called_the_actor(has_called):
    run(f"""
    @ftray.remote
    class Log:
        values = []

        def add(self, n):
            self.values.append(n)
            return list(self.values)

    def call(actor, n):
        is_interrupted = n == 1 and next(attempts) == 0
        if is_interrupted and not {has_called}:
            signal.raise_signal(signal.SIGUSR1)
        ref = actor.add.remote(n)
        if is_interrupted:
            signal.raise_signal(signal.SIGUSR1)
        return ref

    attempts, outcomes = itertools.count(), []
    iterator = ActorPool([Log.remote()]).map(call, range(3))
    for _ in range(5):
        try:
            outcomes.append(next(iterator))
        except Exception as error:
            outcomes.append(type(error).__name__)
    outcomes.remove("Interrupt")
    assert outcomes == [[0], "FtrayError" if {has_called} else [0, 1], [0, 1, 2], "StopIteration"], outcomes
    """)


def test_map_unordered_submits_an_item_again_whose_pickling_was_interrupted():
    run("""
    class Interrupting:
        has_sent = False

        def __reduce__(self):
            if not self.has_sent:
                self.has_sent = True
                signal.raise_signal(signal.SIGUSR1)
            return int, (1,)

    iterator = map_unordered(ftray.remote(lambda n: n), [0, Interrupting(), 2])
    try:
        next(iterator)
        sys.exit("not interrupted")
    except Interrupt:
        assert sorted(iterator) == [0, 1, 2]
    """)


@pytest.mark.parametrize("wait", ["pool.map(abs, [1])", "list(pool.imap(abs, [1]))"])
def test_a_handler_that_is_deferred_while_a_reply_is_handled_runs_before_the_wait_returns(wait):
    run(f"""
    def signal_once(frame, event, _):
        if event == "return" and frame.f_code.co_name == "wait_until":
            signal.raise_signal(signal.SIGUSR1)
            sent.append(True)
            sys.setprofile(None)

    ftray.owner.shell.runtime.interrupts._RETRY_S = 60
    pool = Pool(1)
    sent = []
    try:
        sys.setprofile(signal_once)
        while not sent:
            {wait}
        sys.exit("not interrupted")
    except Interrupt:
        pool.terminate()
    """)


def test_a_pool_ends_after_its_submissions_were_interrupted():
    run("""
    pool = Pool(1)
    for submit in (lambda: pool.apply_async(abs, [1]), lambda: pool.map(abs, [1]), lambda: pool.imap(abs, [1])):
        for point in itertools.count():
            if not interrupt_at(point, submit):
                break
        assert point > 5
    pool.close()
    pool.join()
    """)


def test_a_thread_goes_on_waiting_if_another_takes_the_result_that_woke_it():
    run("""
    import threading

    def numbers():
        yield 0
        is_taken.wait()
        yield 1

    def overtake(frame, event, _):
        if event == "call" and frame.f_code.co_name == "_take_result":
            sys.setprofile(None)
            other = threading.Thread(target=lambda: results.append(next(iterator)))
            other.start()
            other.join()
            is_taken.set()

    is_taken, results = threading.Event(), []
    with Pool(1) as pool:
        iterator = pool.imap(abs, numbers())
        sys.setprofile(overtake)
        results.extend(iterator)
    assert results == [0, 1], results
    """)


def test_a_timeout_ends_the_wait_of_a_thread_that_others_always_overtake():
    run("""
    import multiprocessing, threading

    def numbers():
        while is_wanted.acquire():
            yield 0

    def overtake(frame, event, _):
        if event == "call" and frame.f_code.co_name == "wait_until":
            is_wanted.release()
        elif event == "call" and frame.f_code.co_name == "_take_result":
            other = threading.Thread(target=iterator.next)
            other.start()
            other.join()

    is_wanted = threading.Semaphore(1)
    with Pool(1) as pool:
        iterator = pool.imap(abs, numbers())
        iterator.next()
        sys.setprofile(overtake)
        try:
            result = iterator.next(timeout=0.5)
        except multiprocessing.TimeoutError as error:
            result = error
        sys.setprofile(None)
    assert str(result) == "no result within 0.5 s", result
    """)
