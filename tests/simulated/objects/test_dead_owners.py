"""A borrower fails all objects of a dead owner, whatever the failure of one does to the others."""

from __future__ import annotations

import time

import pytest
from support.simulation import TIMEOUT_S, simulated

import ftray
from ftray.exceptions import OwnerDiedError


@simulated(nodes=1)
def test_a_task_that_fails_with_one_argument_releases_another_of_the_same_owner(cluster):
    @ftray.remote
    class Owner:
        def submit(self):
            return [ftray.remote(lambda: time.sleep(5)).remote() for _ in range(3)]

    owner = Owner.remote()
    *arguments, last = ftray.get(owner.submit.remote())
    dependent = ftray.remote(lambda *values: None).remote(*arguments)
    del arguments
    ftray.wait([dependent, last], timeout=1)
    ftray.kill(owner)
    for ref in (dependent, last):
        with pytest.raises(OwnerDiedError):
            ftray.get(ref, timeout=TIMEOUT_S)
