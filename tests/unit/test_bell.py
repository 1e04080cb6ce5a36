"""The bell, with an eventfd and without one."""

from __future__ import annotations

import os
import select
from collections.abc import Iterator

import pytest

from ftray.wire.wakeup import PIPE_BYTES, Bell


def refused(*_: object) -> int:
    raise OSError(38, "Function not implemented")


@pytest.fixture(params=["eventfd", "refused", "missing"])
def bell(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[Bell]:
    before = len(os.listdir("/proc/self/fd"))
    if request.param == "refused":
        monkeypatch.setattr(os, "eventfd", refused)
    elif request.param == "missing":
        monkeypatch.delattr(os, "eventfd")
    made = Bell()
    yield made
    made.close()
    assert len(os.listdir("/proc/self/fd")) == before


def is_readable(bell: Bell) -> bool:
    poll = select.poll()
    poll.register(bell, select.POLLIN)
    return bool(poll.poll(0))


def test_it_is_heard_once_however_often_it_was_rung(bell: Bell) -> None:
    assert not is_readable(bell)
    assert not bell.heard()
    for _ in range(3):
        bell.ring()
        bell.ring()
        assert is_readable(bell)
        assert bell.heard()
        assert not is_readable(bell)
        assert not bell.heard()


def test_nobody_waits_to_ring_it(bell: Bell) -> None:
    for _ in range(PIPE_BYTES + 10):
        bell.ring()
    assert bell.heard()
    assert not is_readable(bell)


def test_its_descriptors_are_not_inherited(bell: Bell) -> None:
    assert not os.get_inheritable(bell.fileno())
