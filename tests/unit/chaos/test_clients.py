"""What clients of a workload saw is judged, and counted (chaos/workloads/clients.py)."""

from __future__ import annotations

import functools
from random import Random

import pytest

from ftray.chaos.checkers.linearizability import check
from ftray.chaos.checkers.models import ExactlyOnceCounter
from ftray.chaos.workloads.base import EXACTLY_ONCE, LINEARIZABLE, UNSEARCHED, WorkloadContext, WrongResultError
from ftray.chaos.workloads.clients import Clients


def counted(place: WorkloadContext, *totals: int) -> Clients:
    clients = Clients(place, "counter")
    for sequence, total in enumerate(totals, 1):
        clients.do("a", lambda *_, total=total: total, "increment", "a", sequence, 1)
    return clients


def test_right_histories_are_counted_and_wrong_ones_name_their_check() -> None:
    place = WorkloadContext("", "", Random(1))
    counted(place, 1, 2).check_counted_once(2)
    counted(place, 1, 2, 3).check_linearizable(ExactlyOnceCounter())
    with pytest.raises(WrongResultError) as twice:
        counted(place, 1, 3).check_counted_once(3)
    with pytest.raises(WrongResultError) as backwards:
        counted(place, 2, 1).check_linearizable(ExactlyOnceCounter())
    assert (twice.value.check, backwards.value.check) == (EXACTLY_ONCE, LINEARIZABLE)
    assert place.judged == {EXACTLY_ONCE: 2, LINEARIZABLE: 3}


def test_a_history_that_is_too_hard_to_search_is_neither_wrong_nor_counted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("ftray.chaos.workloads.clients.check", functools.partial(check, steps_max=1))
    place = WorkloadContext("", "", Random(1))
    counted(place, 1, 2, 3).check_linearizable(ExactlyOnceCounter())
    assert place.judged == {UNSEARCHED: 3}


def test_what_a_client_raises_ends_the_round() -> None:
    with pytest.raises(KeyError, match="client-1"):
        Clients(WorkloadContext("", "", Random(1)), "table").run(2, lambda who, rng: {"client-0": None}[who])
