"""Setup of all property tests: the hypothesis profile, and their place beside others."""

from __future__ import annotations

import pytest
from support.plugins import hypothesis_profiles, side_by_side

hypothesis_profiles.load()


def pytest_configure(config: pytest.Config) -> None:
    side_by_side.register(config)
