"""A library server waits for a CPU that the node's processes leave free."""

from __future__ import annotations

import pytest

from ftray.base.preload.planner import SAMPLE_AGE_MAX_MS, SAMPLE_MS, IdleCpu


@pytest.mark.parametrize(
    ("later", "is_free"),
    [
        ({1: 5.0, 2: 7.0}, True),
        ({1: 5.1, 2: 7.0}, True),
        ({1: 5.1, 2: 7.04}, False),
        ({1: 5.1, 3: 0.1}, False),
    ],
)
def test_a_cpu_is_free_if_the_processes_have_left_one_unused(later, is_free):
    idle = IdleCpu()
    assert not idle.on_sample({1: 5.0, 2: 7.0}, 2, 0)
    assert not idle.is_due(SAMPLE_MS - 1)
    assert idle.on_sample(later, 2, SAMPLE_MS) == is_free


def test_an_old_sample_says_nothing_about_the_present():
    idle = IdleCpu()
    idle.on_sample({1: 0.0}, 2, 0)
    assert not idle.on_sample({1: 0.2}, 2, SAMPLE_AGE_MAX_MS + 1)
