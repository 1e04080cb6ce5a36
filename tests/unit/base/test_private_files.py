"""The modes of the files and folders that ftray creates with user data."""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator
from pathlib import Path

import pytest

from ftray.driver.trace_files import TraceFiles
from ftray.features.checkpoints.storage import Folder


@pytest.fixture(autouse=True)
def open_umask() -> Iterator[None]:
    previous = os.umask(0o002)
    yield
    os.umask(previous)


def mode(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode) & 0o777


def write_checkpoint(folder: Path) -> Path:
    storage = Folder(str(folder))
    storage.create()
    storage.write("results", [b"x"])
    return folder / "results"


@pytest.mark.parametrize(
    ("parent", "folder", "file"),
    [
        (0o755, 0o700, 0o600),
        (0o1777, 0o700, 0o600),
        (0o2750, 0o770, 0o660),
        (0o775, 0o770, 0o660),
        (0o777, 0o775, 0o664),
    ],
    ids=["usual", "like /tmp", "setgid", "group-writable", "writable by all"],
)
def test_checkpoints_are_private_unless_their_folder_is_shared(
    tmp_path: Path, parent: int, folder: int, file: int
) -> None:
    tmp_path.chmod(parent)
    assert mode(write_checkpoint(tmp_path)) == file
    assert mode(write_checkpoint(tmp_path / "new" / "run")) == file & 0o660
    assert mode(tmp_path / "new" / "run") == folder
    assert mode(tmp_path) == parent & 0o777


def test_traces_are_private(tmp_path: Path) -> None:
    TraceFiles(str(tmp_path / "trace")).close()
    assert mode(tmp_path / "trace") == 0o700
    assert [mode(each) for each in (tmp_path / "trace").iterdir()] == [0o600, 0o600]
