"""A worker's `sys.path` takes in the driver's, in the driver's order, and loses nothing of its own."""

from __future__ import annotations

import _imp
import importlib.util
import sys

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from ftray.base.wire.handshake import PYTHON_MINOR
from ftray.exceptions import FtrayError
from ftray.owner.shell.rpc.import_paths import LENGTH_BYTES, STAMP, JobFinder, Stamp, merged, unstamped

BASE = ["/zip", "/lib", "/site"]


@pytest.mark.parametrize(
    ("own", "driver", "expected"),
    [
        (BASE, ["/script", *BASE], ["/script", *BASE]),
        (BASE, [*BASE, "/late"], [*BASE, "/late"]),
        (["/hook", "/script", *BASE], ["/first", "/script", *BASE], ["/hook", "/first", "/script", *BASE]),
        (["/script", *BASE, "/mine"], ["/script", *BASE, "/a", "/b"], ["/script", *BASE, "/a", "/b", "/mine"]),
        (BASE, ["/zip", "/x", "/y", "/lib", "/site"], ["/zip", "/x", "/y", "/lib", "/site"]),
        (["/mine"], ["/a", "/b"], ["/a", "/b", "/mine"]),
        (BASE, [], BASE),
    ],
)  # fmt: skip
def test_merged(own: list[str], driver: list[str], expected: list[str]) -> None:
    assert merged(own, driver) == expected


paths = st.lists(st.sampled_from("abcdefgh"), unique=True)


@given(paths, paths)
def test_nothing_is_lost_and_what_is_new_stands_as_in_the_driver(own: list[str], driver: list[str]) -> None:
    found = merged(own, driver)
    assert sorted(found) == sorted({*own, *driver})
    assert [path for path in found if path in own] == own
    if [path for path in driver if path in own] == [path for path in own if path in driver]:
        assert [path for path in found if path in driver] == driver
    assert merged(found, driver) == found


def test_code_from_another_python_is_refused_before_it_is_loaded() -> None:
    def exported(*fields: object) -> bytes:
        stamp = msgspec.msgpack.encode((b"driver", "unix:/d", (), *fields))
        return bytes((STAMP,)) + len(stamp).to_bytes(LENGTH_BYTES, "little") + stamp + b"code"

    assert unstamped(exported()) == unstamped(exported(PYTHON_MINOR)) == b"code"
    with pytest.raises(FtrayError, match=f"Python 3.{PYTHON_MINOR}.*Python 3.{PYTHON_MINOR + 1}"):
        unstamped(exported(PYTHON_MINOR + 1))


def test_other_threads_can_import_while_the_finder_asks_the_driver(monkeypatch):
    """The loop's thread imports under the runtime's lock, for which the finder waits."""
    was_locked = []
    finder = JobFinder(None, None)
    finder.driver = Stamp(b"driver", "")
    monkeypatch.setattr(finder, "_may_ask", lambda name: True)
    monkeypatch.setattr(finder, "_ask", lambda driver: was_locked.append(_imp.lock_held()))
    monkeypatch.setattr(sys, "meta_path", [*sys.meta_path, finder])
    assert importlib.util.find_spec("absent_module") is None
    assert was_locked == [False]
