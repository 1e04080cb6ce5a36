"""Actors that are never made: whoever has a handle of one learns of it, however it came about."""

from __future__ import annotations

import time
from typing import Any

import pytest

import ftray
from ftray import exceptions

pytestmark = pytest.mark.usefixtures("session")

SESSION = {"num_cpus": 8}
TIMEOUT_S = 20.0


@ftray.remote(num_cpus=0)
class Late:
    """Its constructor waits for an argument that does not come."""

    def __init__(self, value: Any) -> None:
        raise AssertionError("it was made")

    def ping(self) -> None:
        """Never answered."""


@ftray.remote(num_cpus=0)
class Maker:
    """Makes one, and hands it on."""

    def make(self, argument: list[Any] | None = None) -> Any:
        never = argument[0] if argument else ftray.remote(num_cpus=0)(time.sleep).remote(600)
        self.late = Late.remote(never)
        return self.late

    def never(self) -> list[Any]:
        """A reference that ends with this process."""
        return [ftray.remote(num_cpus=0)(time.sleep).remote(600)]

    def kill_it(self) -> None:
        ftray.kill(self.late)

    def leave(self) -> None:
        ftray.exit_actor()

    def call(self, late: Any) -> str:
        """How a call ends in a process that was lent the handle."""
        try:
            ftray.get(late.ping.remote(), timeout=TIMEOUT_S)
        except exceptions.FtrayError as error:
            return f"{type(error).__name__}: {error}"
        return "answered"


@pytest.mark.parametrize("end", ["killed", "left", "argument lost", "actor killed"])
def test_calls_of_an_actor_that_is_never_made_end(end: str) -> None:
    maker = Maker.remote()
    other = Maker.remote()
    argument = ftray.get(other.never.remote(), timeout=TIMEOUT_S) if end == "argument lost" else None
    late = ftray.get(maker.make.remote(argument), timeout=TIMEOUT_S)
    witness = Maker.remote()
    early = late.ping.remote()
    lent = witness.call.remote(late)
    expected = "its owner died before it was made"
    if end == "killed":
        ftray.kill(maker)
    elif end == "left":
        maker.leave.remote()
        expected = "its owner ended before it was made"  # says who goes on for it
    elif end == "argument lost":
        ftray.kill(other)
        expected = "an argument of its constructor failed"
    else:
        ftray.get(maker.kill_it.remote(), timeout=TIMEOUT_S)
        expected = "killed by ftray.kill"
    for call in (early, late.ping.remote()):
        with pytest.raises(exceptions.ActorDiedError, match=expected):
            ftray.get(call, timeout=TIMEOUT_S)
    said = ftray.get(lent, timeout=TIMEOUT_S)
    assert said.startswith("ActorDiedError") and expected in said
