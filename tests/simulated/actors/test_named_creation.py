"""The creation of a named actor waits for the constructor's arguments, as `get` would."""

from __future__ import annotations

import pytest
from support.simulation import TIMEOUT_S, simulated

import ftray


@ftray.remote
def invert(number):
    return 1 / number


@ftray.remote(num_cpus=0)
class Keeper:
    def __init__(self, value):
        self.value = value

    def read(self):
        return self.value


@ftray.remote
def create_and_read(number):
    keeper = Keeper.options(name=f"keeper of {number}").remote(invert.remote(number))
    return ftray.get(keeper.read.remote())


@simulated(nodes=1, cpus=1)
def test_a_task_lends_its_cpu_while_it_waits_for_the_arguments(cluster):
    assert ftray.get(create_and_read.remote(2), timeout=TIMEOUT_S) == 0.5
    with pytest.raises(ZeroDivisionError):
        ftray.get(create_and_read.remote(0), timeout=TIMEOUT_S)
