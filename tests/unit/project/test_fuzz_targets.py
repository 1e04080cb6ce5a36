"""Each fuzzer takes its own seeds, so its stand-ins still fit the parser. CI does not run `make fuzz` itself."""

from __future__ import annotations

import pytest

from property_tests.fuzz.targets import TARGETS


@pytest.mark.parametrize("name", TARGETS)
def test_a_target_takes_its_seeds(name: str) -> None:
    target = TARGETS[name]
    for seed in target.seeds():
        target.run(seed)
