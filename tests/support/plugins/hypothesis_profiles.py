"""Profiles of hypothesis, for the conftest modules of both test trees.

`quick` (the default) finds something new each day; `ci` draws the same examples in every run, so that a red build is
the commit's doing; `thorough` is for an hour's search. HYPOTHESIS_PROFILE names one; with CI set, `ci` is chosen. No
profile has a deadline per example: on a busy machine it fails tests that are right.
"""

from __future__ import annotations

import os

from hypothesis import HealthCheck, Phase, settings
from hypothesis.internal.conjecture.providers import AVAILABLE_PROVIDERS

INDEPENDENT = "independent"
"""Hypothesis's own generator under another name. The engine mutates earlier examples only for its default backend."""
AVAILABLE_PROVIDERS[INDEPENDENT] = AVAILABLE_PROVIDERS["hypothesis"]
SEQUENCES = 20


def load() -> None:
    """Register the profiles and load the one that the environment asks for."""
    base = settings(deadline=None, suppress_health_check=[HealthCheck.too_slow])
    settings.register_profile("quick", base, max_examples=50)
    settings.register_profile("ci", base, max_examples=50, derandomize=True, database=None, print_blob=True)
    settings.register_profile("thorough", base, max_examples=5_000, print_blob=True)
    name = os.environ.get("HYPOTHESIS_PROFILE") or ("ci" if os.environ.get("CI") else "quick")
    settings.load_profile(name)
    if name == "thorough":
        # A hundred times as many examples do not fit the usual limit of 60 s for a test.
        os.environ.setdefault("PYTEST_TIMEOUT", "6000")


def sequences(scale: int = 1, steps: int = 50) -> settings:
    """Settings for a state machine, or for a test that draws a long list of events. `scale` multiplies the examples.

    By default, most examples are copies of the previous one with one part repeated, which rarely leads such a test to a
    new state. Independent examples find planted mistakes in a third as many runs, so short searches draw only those.
    """
    if settings.default is settings.get_profile("thorough"):
        return _sequences("hypothesis", scale * settings.default.max_examples, steps)
    return _sequences(INDEPENDENT, scale * SEQUENCES, steps)


def until_found(examples_max: int, steps: int = 50) -> settings:
    """Settings for a state machine with a planted mistake: the same examples in each run, and no shrinking."""
    base = _sequences(INDEPENDENT, examples_max, steps)
    return settings(base, derandomize=True, database=None, phases=[Phase.generate], report_multiple_bugs=False)


def _sequences(backend: str, examples: int, steps: int) -> settings:
    return settings(
        backend=backend, max_examples=examples, stateful_step_count=steps, suppress_health_check=list(HealthCheck)
    )
