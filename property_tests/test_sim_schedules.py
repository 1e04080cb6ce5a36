"""Clusters under schedules that hypothesis draws, and the strategies' guarantees.

The number of runs follows the profile: `HYPOTHESIS_PROFILE=thorough` runs thousands. A failure is shrunk by
hypothesis, and its file for `python -m property_tests.searches heads --schedule` is printed.
"""

from __future__ import annotations

from random import Random

import pytest
from hypothesis import find, given, note, settings
from hypothesis import strategies as st
from support.plants.planted import vote_lost_on_restart

from ftray.base.user_input.files import Document
from property_tests.searches.heads import schedules, strategies
from property_tests.searches.heads.faults import KINDS
from property_tests.searches.heads.runner import replay, run_seed
from property_tests.searches.heads.world import Options

PROFILE = settings.default
RUNS = max(15, PROFILE.max_examples // 5)


@settings(max_examples=RUNS)
@given(st.integers(0, 2**20), strategies.options())
@pytest.mark.slow
def test_a_cluster_stands_any_schedule(seed: int, options: Options) -> None:
    note(f"{replay(seed, options)}\nSCHEDULE.json:\n{schedules.encode(options.schedule or ()).decode()}")
    outcome = run_seed(seed, options)
    assert outcome.ok, outcome


@given(strategies.options(heads=(1, 2, 3, 9), seconds=(0.1, 6.0), clients_max=3))
def test_drawn_schedules_are_right_and_survive_a_file(options: Options) -> None:
    drawn = options.schedule or ()
    assert schedules.problem(drawn, schedules.Cluster(options.heads, options.clients, options.seconds * 1000.0)) is None
    assert [each.number for each in drawn] == list(range(len(drawn)))
    assert [each.at_ms for each in drawn] == sorted(each.at_ms for each in drawn)
    document = Document(schedules.encode(drawn))
    assert schedules.faults_of(document, None) == drawn and document.value["version"] == schedules.VERSION


@given(st.data(), strategies.options(heads=(3,), faults_max=6))
def test_shrinking_candidates_are_simpler_and_valid(data: st.DataObject, failed: Options) -> None:
    tried = data.draw(strategies.simpler(failed))
    before = {each.number: each for each in failed.schedule or ()}
    after = tried.schedule or ()
    assert schedules.problem(after, schedules.Cluster(tried.heads, tried.clients, tried.seconds * 1000.0)) is None
    assert (tried.clients <= failed.clients, tried.seconds <= failed.seconds, tried.only) == (True, True, None)
    for fault in after:
        was = before.pop(fault.number)
        assert fault.kind == was.kind and fault.at_ms <= was.at_ms and fault.duration_ms <= was.duration_ms
        assert fault.flag <= was.flag and abs(fault.target) <= abs(was.target) and fault.other <= was.other


def test_kinds_that_were_not_asked_for_are_not_drawn() -> None:
    @settings(max_examples=20, database=None)
    @given(strategies.options(kinds=("clock",)), strategies.options(kinds=()))
    def drawn(clocks: Options, none: Options) -> None:
        assert {each.kind for each in clocks.schedule or ()} <= {name for name, _ in KINDS["clock"]}
        assert none.schedule == ()

    drawn()


def test_drawn_schedules_find_a_planted_defect_and_shrink_to_one_fault() -> None:
    ran: list[Options] = []

    def fails(options: Options) -> bool:
        ran.append(options)
        return not run_seed(1, options).ok

    drawn = strategies.options(heads=(3,), clients_max=2, seconds=(1.0,), kinds=("crash",), faults_max=6)
    with pytest.MonkeyPatch.context() as patch:
        vote_lost_on_restart(patch)
        found = find(drawn, fails, settings=settings(max_examples=200, database=None), random=Random(1))
        outcome = run_seed(1, found)
    assert "has restarted with term" in outcome.message
    (fault,) = found.schedule or ()
    assert (fault.kind in ("kill", "power", "stop"), fault.at_ms, fault.duration_ms, found.clients) == (True, 0, 10, 0)
    assert len(ran) < 150
