"""The same seed and options give the same run: within a process, and in processes that hash differently."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from support.plants.sim_plants import a_set_decides, program, the_real_clock_decides

from property_tests.searches import batch
from property_tests.searches.batch import run_batch
from property_tests.searches.heads.runner import Outcome, run_seed
from property_tests.searches.heads.search import HeadSearch
from property_tests.searches.heads.world import Options
from property_tests.searches.search import NONDETERMINISM, compared

pytestmark = pytest.mark.heavy

ROOT = Path(__file__).resolve().parents[3]


class Kept:
    """A listener that records its events."""

    def __init__(self) -> None:
        self.outcomes: list[Outcome] = []

    def started(self, seed: int) -> None: ...

    def found(self, outcome: Outcome) -> None: ...

    def shrinking(self, seed: int, text: str) -> None: ...

    def done(self, outcome: Outcome) -> bool:
        self.outcomes.append(outcome)
        return True


def run_twice(seed: int, options: Options) -> Outcome:
    """Runs a seed twice in this process; a difference between the traces is a failure."""
    first = run_seed(seed, options)
    return compared(first, run_seed(seed, options)) if first.ok else first


@pytest.mark.slow
@pytest.mark.parametrize(
    ("heads", "small", "seeds"), [(3, False, [5, 6]), (3, True, [0]), (5, False, [1]), (5, True, [4])]
)
def test_a_seed_runs_twice_in_the_same_way(heads: int, small: bool, seeds: list[int]) -> None:
    for seed in seeds:
        outcome = run_twice(seed, Options(heads=heads, seconds=3.0, small=small))
        assert outcome.ok, outcome


def test_another_seed_is_another_run() -> None:
    assert run_seed(5, Options(seconds=1.0)).trace != run_seed(6, Options(seconds=1.0)).trace


@pytest.mark.parametrize("heads", [3, 5])
def test_the_command_prints_the_same_trace_under_any_hash_seed(heads: int) -> None:
    words = ["heads", "--seed", "7", "--heads", str(heads), "--seconds", "2", "--json"]
    answers = [
        json.loads(
            subprocess.run(
                [sys.executable, "-m", "property_tests.searches", *words],
                env={**os.environ, "PYTHONHASHSEED": hash_seed}, cwd=ROOT,
                check=True, capture_output=True, text=True,
            ).stdout
        )
        for hash_seed in ("0", "4711")
    ]  # fmt: skip
    assert answers[0]["ok"] and answers[0]["trace"] == answers[1]["trace"]


def test_seeds_that_run_twice_run_in_processes_that_hash_differently() -> None:
    kept = Kept()
    run_batch(range(3), HeadSearch(Options(seconds=1.0)), kept, twice=True)
    assert sorted(each.seed for each in kept.outcomes) == [0, 1, 2] and all(each.ok for each in kept.outcomes)
    assert kept.outcomes[0].operations == 2 * run_seed(kept.outcomes[0].seed, Options(seconds=1.0)).operations


# --- planted ----------------------------------------------------------------------------------------------------------


def test_an_order_that_comes_from_a_set_is_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    options = Options(seconds=0.5, faults=(), clients=2)
    monkeypatch.setattr(batch._Worker, "program", program("a_set_decides"))
    kept = Kept()
    run_batch([1, 2], HeadSearch(options), kept, jobs=2, twice=True)
    assert [each.kind for each in kept.outcomes] == [NONDETERMINISM] * 2
    assert "two runs differ" in kept.outcomes[0].message
    with a_set_decides():  # which is undetectable within one process
        assert run_twice(1, options).ok


def test_the_use_of_a_real_clock_is_noticed() -> None:
    with the_real_clock_decides():
        outcome = run_twice(1, Options(seconds=0.5, faults=(), clients=2))
    assert outcome.kind == NONDETERMINISM
    assert "two runs differ" in outcome.message
