"""Replacing a file in one step (ftray/base/atomic_files.py)."""

from __future__ import annotations

import errno
import os
import stat

import pytest

from ftray.base import system
from ftray.base.atomic_files import replacing, unique_beside, write_all


@pytest.fixture
def path(tmp_path):
    (tmp_path / "file").write_bytes(b"old")
    return tmp_path / "file"


def test_the_content_changes_when_the_block_ends(path, monkeypatch):
    monkeypatch.setattr(system, "write", lambda fd, data: os.write(fd, data[:2]))
    path.with_suffix(".new").write_bytes(b"the longer leftover of a killed writer")
    with replacing(str(path)) as fd:
        write_all(fd, b"new ", b"", b"content")
        assert path.read_bytes() == b"old"
    assert (path.read_bytes(), os.listdir(path.parent)) == (b"new content", ["file"])


def test_a_private_file_is_never_readable_by_others(path):
    with replacing(str(path), mode=0o600, temporary=unique_beside(str(path))) as fd:
        assert stat.S_IMODE(os.fstat(fd).st_mode) == 0o600


def test_a_temporary_name_that_is_taken_is_left_alone(path):
    with pytest.raises(FileExistsError), replacing(str(path.with_name("other")), temporary=str(path)):
        pass
    assert path.read_bytes() == b"old"


@pytest.mark.parametrize("call", ["write", "fsync", "replace"])
def test_a_failure_leaves_only_the_old_file(path, monkeypatch, call):
    def fail(*arguments):
        raise OSError(errno.ENOSPC, "the disk is full")

    monkeypatch.setattr(system, call, fail)
    with pytest.raises(OSError, match="the disk is full"), replacing(str(path), durable=True) as fd:
        write_all(fd, b"new")
    assert (path.read_bytes(), os.listdir(path.parent)) == (b"old", ["file"])


@pytest.mark.parametrize("durable", [False, True])
def test_only_a_durable_file_is_synced_and_before_its_name(path, monkeypatch, durable):
    calls = []
    for name in ("fsync", "replace", "sync_directory"):
        monkeypatch.setattr(system, name, lambda *arguments, name=name: calls.append(name))
    with replacing(str(path), durable=durable):
        pass
    assert calls == (["fsync", "replace", "sync_directory"] if durable else ["replace"])
