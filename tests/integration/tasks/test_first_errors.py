"""What needs several values fails with the first of them that does, though others are still being made."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.processes import wait_for_file, wait_until

import ftray
from ftray.features.current_core import get_core

SESSION = {"num_cpus": 3}
pytestmark = pytest.mark.usefixtures("session")

AT_ONCE_S = 8.0
"""Far below the minute for which the others would run."""


@pytest.fixture
def gates(tmp_path: Path) -> Iterator[Path]:
    """A folder in which tasks wait for files; all of them end with the test."""
    yield tmp_path
    for name in ("slow", "later"):
        (tmp_path / name).touch()


@ftray.remote
def after(gate: Path, error: Exception | None = None) -> Any:
    wait_for_file(gate, 60.0)
    if error is not None:
        raise error
    return 1


@ftray.remote
def large() -> Any:
    return np.ones(100_000)


@ftray.remote
def total(*values: Any, **named: Any) -> int:
    return len(values) + len(named)


@ftray.remote(num_cpus=0)
class Adder:
    def __init__(self, *values: Any) -> None:
        self.count = len(values)

    def add(self, *values: Any) -> int:
        self.count += len(values)
        return self.count


def test_get_raises_the_first_error(gates: Path) -> None:
    slow = after.remote(gates / "slow")
    later = after.remote(gates / "later", KeyError("later"))
    failing = after.remote(gates, ValueError("first"))
    started = time.monotonic()
    for timeout in (None, 30):
        with pytest.raises(ValueError, match="first"):
            ftray.get([slow, large.remote(), later, failing, failing], timeout=timeout)
    ftray.wait([failing])
    with pytest.raises(ValueError, match="first"):  # it has failed already, and nothing is waited for
        ftray.get([slow, failing], timeout=0)
    (gates / "later").touch()
    ftray.wait([later])
    with pytest.raises(KeyError, match="later"):  # of several that have failed, the first in the list
        ftray.get([slow, later, failing])
    assert time.monotonic() - started < AT_ONCE_S
    # Nothing of all that is left hanging on what still runs.
    assert slow._objects.runtime.entries[slow.binary()].waiters in (None, [])


def test_a_large_object_that_went_with_its_owner_is_an_error_at_once(gates: Path) -> None:
    @ftray.remote(num_cpus=0)
    class Owner:
        def put(self) -> list[Any]:
            return [ftray.put(np.ones(100_000)) for _ in range(2)]

    owner = Owner.remote()
    read, unread = ftray.get(owner.put.remote())
    ftray.wait([read, unread], num_returns=2)
    array = ftray.get(read)
    started = time.monotonic()
    threading.Timer(0.1, ftray.kill, (owner,)).start()
    for _ in range(2):  # while the others are waited for, and when it is known
        with pytest.raises(ftray.exceptions.OwnerDiedError):
            ftray.get([after.remote(gates / "slow"), unread])
    assert time.monotonic() - started < AT_ONCE_S
    assert ftray.get(read) is not array
    assert ftray.get(read).sum() == array.sum() == 100_000  # what is looked into stays


def test_gather_raises_the_first_error(gates: Path) -> None:
    async def gather() -> None:
        await asyncio.gather(after.remote(gates / "slow"), large.remote(), after.remote(gates, ValueError("first")))

    started = time.monotonic()
    with pytest.raises(ValueError, match="first"):
        asyncio.run(gather())
    assert time.monotonic() - started < AT_ONCE_S


@pytest.mark.parametrize("failed_before", [False, True])
def test_what_takes_arguments_fails_with_the_first_of_them(gates: Path, failed_before: bool) -> None:
    slow = after.remote(gates / "slow")
    failing = after.remote(gates / "later", ValueError("first"))
    adder = Adder.remote()
    assert ftray.get(adder.add.remote()) == 0
    if failed_before:
        (gates / "later").touch()
        ftray.wait([failing])
    calls: dict[str, Callable[[], Any]] = {
        "task": lambda: total.remote(slow, failing),
        "named": lambda: total.remote(slow, at=failing),
        "method": lambda: adder.add.remote(slow, failing, large.remote()),
        "unordered": lambda: Adder.options(max_concurrency=3).remote().add.remote(slow, failing),
        "constructor": lambda: Adder.remote(slow, failing).add.remote(),
    }
    refs = {name: call() for name, call in calls.items()}
    (gates / "later").touch()
    started = time.monotonic()
    for name, ref in refs.items():
        with pytest.raises((ValueError, ftray.exceptions.ActorDiedError), match="first|argument of its constructor"):
            ftray.get(ref, timeout=30)
        assert time.monotonic() - started < AT_ONCE_S, name
    # The call that failed holds up none of those after it, and what comes too late disturbs nothing.
    assert ftray.get(adder.add.remote(1)) == 1
    (gates / "slow").touch()
    assert ftray.get(slow) == 1
    assert ftray.get([total.remote(slow, 2), adder.add.remote(slow)]) == [2, 2]
    wait_until(lambda: not get_core().submitter.table.waiting, what="no task waits for arguments")
