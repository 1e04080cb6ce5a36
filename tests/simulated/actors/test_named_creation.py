"""Creating and finding named actors holds no CPU and no handle for longer than needed."""

from __future__ import annotations

import pytest
from support.processes import wait_until
from support.simulated.silent_heads import cancel_once_cut_off, cut_off_from_heads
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


@simulated(nodes=1, cpus=1)
def test_a_handle_that_a_task_has_found_and_never_called_is_released(cluster):
    keeper = Keeper.options(name="keeper").remote(1)
    ftray.get(keeper.read.remote())
    assert ftray.get(ftray.remote(lambda: bool(ftray.get_actor("keeper"))).remote())
    del keeper
    wait_until(lambda: not ftray.list_named_actors(), 5, "the actor ends")


@simulated(nodes=1, cpus=1, driver_on_head=False)
def test_a_cancelled_creation_leaves_no_actor(cluster):
    @ftray.remote
    def create_twice():
        Keeper.options(name="first").remote(1)  # This exports the class.
        cut_off_from_heads()
        Keeper.options(name="second").remote(1)

    cancel_once_cut_off(cluster, create_twice.remote)


@simulated(nodes=1, cpus=1)
def test_the_creation_does_not_wait_for_a_reference_inside_a_list(cluster):
    pending = invert.options(resources={"absent": 1}).remote(2)
    keeper = Keeper.options(name="keeper").remote([pending])
    assert ftray.get(keeper.read.remote(), timeout=TIMEOUT_S) == [pending]
    ftray.cancel(pending)
