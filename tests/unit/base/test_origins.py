"""Whose code a file or module is."""

from __future__ import annotations

import json
import sys
from types import ModuleType

import msgspec
import pytest

import ftray
from ftray.base.origins import STANDARD_FOLDER, is_users_module, origin_of


@pytest.mark.parametrize(
    ("path", "origin"),
    [
        (__file__, "user"),
        ("<stdin>", "user"),
        ("/home/me/my-site-packages/a.py", "user"),
        (f"{ftray.__path__[0]}_jobs/a.py", "user"),
        (ftray.__file__, "ftray"),
        (msgspec.__file__, "installed"),
        ("/usr/lib/python3/dist-packages", "installed"),
        (f"{STANDARD_FOLDER}site-packages/a.py", "installed"),
        (json.__file__, "standard"),
        ("<frozen os>", "standard"),
    ],
)
def test_the_origin_of_a_file_follows_from_its_path(path: str, origin: str) -> None:
    assert origin_of(path) == origin


def test_a_module_without_a_file_counts_like_its_package(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "msgspec.native", ModuleType("msgspec.native"))
    assert not any(map(is_users_module, ("msgspec.native", "ftray.absent", "builtins", "json")))
    assert all(map(is_users_module, ("__main__", "sent_by_value.part", __name__)))
