"""The bell, with an eventfd and without one."""

from __future__ import annotations

import os
import select
from collections.abc import Iterator

import pytest

from ftray.base.wire.wakeup import PIPE_BYTES, Wakeup


def refused(*_: object) -> int:
    raise OSError(38, "Function not implemented")


@pytest.fixture(params=["eventfd", "refused", "missing"])
def wakeup(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[Wakeup]:
    before = len(os.listdir("/proc/self/fd"))
    if request.param == "refused":
        monkeypatch.setattr(os, "eventfd", refused)
    elif request.param == "missing":
        monkeypatch.delattr(os, "eventfd")
    made = Wakeup()
    yield made
    made.close()
    assert len(os.listdir("/proc/self/fd")) == before


def is_readable(wakeup: Wakeup) -> bool:
    poll = select.poll()
    poll.register(wakeup, select.POLLIN)
    return bool(poll.poll(0))


def test_repeated_wakeups_coalesce(wakeup: Wakeup) -> None:
    assert not is_readable(wakeup)
    assert not wakeup.clear()
    for _ in range(3):
        wakeup.set()
        wakeup.set()
        assert is_readable(wakeup)
        assert wakeup.clear()
        assert not is_readable(wakeup)
        assert not wakeup.clear()


def test_setting_never_blocks(wakeup: Wakeup) -> None:
    for _ in range(PIPE_BYTES + 10):
        wakeup.set()
    assert wakeup.clear()
    assert not is_readable(wakeup)


def test_its_descriptors_are_not_inherited(wakeup: Wakeup) -> None:
    assert not os.get_inheritable(wakeup.fileno())
