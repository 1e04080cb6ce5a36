"""The table of Dask's locks, against a model that keeps one list of requests."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from ftray.util.dask.semaphores import Semaphores

LIMITS = {"lock": 1, "pair": 2}
PROCESSES = st.sampled_from([b"a", b"b", b"c"])
EVENTS = st.one_of(
    st.tuples(st.just("acquire"), st.sampled_from(list(LIMITS)), PROCESSES, st.booleans()),
    st.tuples(st.just("release"), st.integers(0, 8)),
    st.tuples(st.just("ended"), PROCESSES),
)


@given(st.lists(EVENTS, max_size=30))
def test_the_earliest_living_requests_hold_each_semaphore(events):
    table = Semaphores()
    requests = []
    answers = {}
    expected = {}
    for number, (kind, *args) in enumerate(events):
        if kind == "acquire":
            name, process, waits = args
            lease = b"%d" % number
            table.acquire(name, LIMITS[name], lease, process, answers.setdefault(lease, []).append, waits)
            expected[lease] = []
            requests.append((name, lease, process))
            is_full = sum(each[0] == name for each in requests) > LIMITS[name]
            ended = requests[-1:] if is_full and not waits else []
        elif kind == "release":
            ended = requests[args[0] : args[0] + 1]
            table.release(ended[0][1] if ended else b"unknown")
        else:
            ended = [each for each in requests if each[2] == args[0]]
            table.on_process_ended(args[0])
        for each in ended:
            requests.remove(each)
            # A process that has ended reads no answer.
            expected[each[1]] = answers[each[1]] if kind == "ended" else expected[each[1]] or [False]
        for name, limit in LIMITS.items():
            holders = [lease for each, lease, _ in requests if each == name][:limit]
            expected |= {lease: [True] for lease in holders}
            assert table.holders(name) == len(holders)
        assert answers == expected


def test_a_request_that_arrives_twice_holds_one_lease():
    table = Semaphores()
    answers = []
    for _ in range(2):
        table.acquire("pair", 2, b"1", b"a", answers.append, True)
    assert (answers, table.holders("pair")) == ([True, True], 1)


def test_a_barrier_opens_for_all_when_the_last_arrives():
    table = Semaphores()
    answers = []
    for lease in (b"1", b"2", b"3"):
        assert not answers
        table.acquire("meeting", 3, lease, lease, answers.append, True, is_barrier=True)
    assert answers == [True] * 3
