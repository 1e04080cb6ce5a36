"""Spill files: what is written comes back or is known to be damaged, a full disk is told, three lanes, a clean end."""

from __future__ import annotations

import errno
import os
import queue
import resource
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import trio
from support.service_thread import ServiceThread
from support.wire_hosts import make_reactor

from ftray.base import system
from ftray.raylet.base import services
from ftray.raylet.objects import spill_files
from ftray.raylet.objects.spill_files import Done, SpillFiles
from ftray.raylet.session import folders
from ftray.store.arena import Arena
from ftray.store.records import Job
from ftray.store.spill_io import (
    CHUNK_BYTES,
    FULL_ERRORS,
    SpillDamagedError,
    SpillStoppedError,
    read_file,
    unlink_file,
    write_file,
)

SIZE = 2 * CHUNK_BYTES + 777
LIMIT_S = 20.0


def never() -> bool:
    return False


@pytest.fixture(scope="module")
def data() -> memoryview:
    return memoryview(os.urandom(SIZE))


# --- one file ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("size", [1, 4096, CHUNK_BYTES, SIZE])
def test_a_file_is_read_back_unchanged(tmp_path: Path, data: memoryview, size: int) -> None:
    path = str(tmp_path / "new" / "1")
    checksum = write_file(path, [data[:size]], never)
    back = bytearray(size)
    read_file(path, checksum, memoryview(back))
    assert back == data[:size]
    assert os.stat(path).st_mode & 0o777 == 0o600
    unlink_file(path)
    unlink_file(path)
    assert not os.path.exists(path)


@pytest.mark.parametrize("number", [errno.EOPNOTSUPP, errno.ENOSYS, errno.EINVAL])
def test_files_are_written_without_fallocate(
    tmp_path: Path, data: memoryview, monkeypatch: pytest.MonkeyPatch, number: int
) -> None:
    def refused(fd: int, offset: int, size: int) -> None:
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(system, "posix_fallocate", refused)
    back = bytearray(SIZE)
    read_file(str(tmp_path / "1"), write_file(str(tmp_path / "1"), [data], never), memoryview(back))
    assert back == data


def flip(path: Path, at: int) -> None:
    with path.open("r+b") as file:
        file.seek(at)
        byte = file.read(1)[0]
        file.seek(at)
        file.write(bytes([byte ^ 0x10]))


@pytest.mark.parametrize(
    ("spoil", "says"),
    [
        (lambda path: flip(path, 0), "has the checksum"),
        (lambda path: flip(path, SIZE - 1), "has the checksum"),
        (lambda path: os.truncate(path, SIZE - 1), "instead of"),
        (lambda path: os.truncate(path, SIZE + 1), "instead of"),
        (lambda path: os.truncate(path, 0), "has 0 bytes"),
        (lambda path: path.unlink(), "No such file"),
        (lambda path: (path.unlink(), path.mkdir()), "bytes instead of"),
    ],
)
def test_damage_is_found(tmp_path: Path, data: memoryview, spoil: Any, says: str) -> None:
    path = tmp_path / "1"
    checksum = write_file(str(path), [data], never)
    spoil(path)
    with pytest.raises(SpillDamagedError, match=says):
        read_file(str(path), checksum, memoryview(bytearray(SIZE)))


def test_a_file_in_the_place_of_another_is_found(tmp_path: Path, data: memoryview) -> None:
    first = write_file(str(tmp_path / "1"), [data], never)
    write_file(str(tmp_path / "2"), [memoryview(bytes(SIZE))], never)
    os.replace(tmp_path / "2", tmp_path / "1")
    with pytest.raises(SpillDamagedError):
        read_file(str(tmp_path / "1"), first, memoryview(bytearray(SIZE)))


def test_a_transient_error_is_not_damage(tmp_path: Path, data: memoryview, monkeypatch: pytest.MonkeyPatch) -> None:
    checksum = write_file(str(tmp_path / "1"), [data], never)

    def no_descriptors(*args: Any) -> int:
        raise OSError(errno.EMFILE, "Too many open files")

    monkeypatch.setattr(system, "open_fd", no_descriptors)
    with pytest.raises(OSError, match="Too many"):
        read_file(str(tmp_path / "1"), checksum, memoryview(bytearray(SIZE)))


def test_an_incomplete_file_is_removed(tmp_path: Path, data: memoryview) -> None:
    with pytest.raises(SpillStoppedError):
        write_file(str(tmp_path / "1"), [data], lambda: True)
    # A limit on the size of files is met where a full disk would be.
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (SIZE // 2, hard))
    try:
        with pytest.raises(OSError, match="File too large") as caught:
            write_file(str(tmp_path / "1"), [data], never)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
    assert caught.value.errno in FULL_ERRORS
    assert not list(tmp_path.iterdir())


# --- threads ----------------------------------------------------------------------------------------------------------


@pytest.fixture
def arena() -> Iterator[Arena]:
    made = Arena.create(8 * CHUNK_BYTES)
    yield made
    made.close()


@pytest.fixture
def files(tmp_path: Path, arena: Arena) -> Iterator[SpillFiles]:
    loop = ServiceThread(make_reactor())
    results = queue.SimpleQueue()
    made = loop.proxy(SpillFiles(loop.services, str(tmp_path / "spill"), arena, results.put))
    made.results = results
    yield made
    loop.close()


def done(files: Any, count: int = 1) -> list[Done]:
    found: list[Done] = []
    while len(found) < count:
        found += files.results.get(timeout=LIMIT_S)
    return found


def test_bytes_go_to_the_disk_and_back(files: SpillFiles, arena: Arena, data: memoryview) -> None:
    arena.write_view(4096, SIZE)[:] = data
    files.submit(Job(7, 4096, SIZE))
    (written,) = done(files)
    assert (written.job.number, written.error) == (7, "")
    arena.write_view(0, 8 * CHUNK_BYTES)[:] = bytes(8 * CHUNK_BYTES)
    files.submit(Job(8, 8192, SIZE, 7, written.checksum))
    assert done(files) == [Done(Job(8, 8192, SIZE, 7, written.checksum))]
    assert arena.write_view(8192, SIZE) == data
    flip(Path(files.path(7)), 5)
    files.submit(Job(9, 0, SIZE, 7, written.checksum))
    (damaged,) = done(files)
    assert damaged.damaged
    assert "has the checksum" in damaged.error


def test_a_full_disk_and_other_failures_are_reported(
    files: SpillFiles, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    errors = [OSError(errno.ENOSPC, "No space left on device"), PermissionError(errno.EACCES, "no"), MemoryError()]

    def fail(*args: Any) -> int:
        raise errors.pop(0)

    monkeypatch.setattr(spill_files, "write_file", fail)
    for number in (1, 2, 3):
        files.submit(Job(number, 0, 10))
    told = done(files, 3)
    assert [(each.error, each.disk_full) for each in told] == [
        ("No space left on device", True), ("no", False), ("out of memory", False)
    ]  # fmt: skip


def test_a_write_that_hangs_delays_neither_reads_nor_removals(
    files: SpillFiles, arena: Arena, data: memoryview, monkeypatch: pytest.MonkeyPatch
) -> None:
    arena.write_view(0, SIZE)[:] = data
    files.submit(Job(1, 0, SIZE))
    files.submit(Job(2, 0, SIZE))
    checksum = done(files, 2)[0].checksum
    go_on = threading.Event()
    real = write_file

    def hang(*args: Any) -> int:
        assert go_on.wait(LIMIT_S)
        return real(*args)

    monkeypatch.setattr(spill_files, "write_file", hang)
    removed = threading.Event()
    monkeypatch.setattr(spill_files, "unlink_file", lambda path: (unlink_file(path), removed.set()))
    files.submit(Job(3, 0, SIZE))
    files.submit(Job(4, 0, SIZE, 1, checksum))
    assert [each.job.number for each in done(files)] == [4]
    files.unlink((2,))
    assert removed.wait(LIMIT_S)
    assert sorted(os.listdir(os.path.dirname(files.path(1)))) == ["1"]
    go_on.set()
    assert [each.job.number for each in done(files)] == [3]


def test_without_a_thread_jobs_fail_and_removals_wait(
    files: SpillFiles, arena: Arena, data: memoryview, monkeypatch: pytest.MonkeyPatch
) -> None:
    def no_thread(*args: Any) -> None:
        raise RuntimeError("can't start new thread")

    arena.write_view(0, SIZE)[:] = data
    os.mkdir(os.path.dirname(files.path(0)))
    kept = write_file(files.path(1), [data], never)
    write_file(files.path(2), [data], never)
    read = Job(4, 0, SIZE, 1, kept)
    removed = threading.Event()
    monkeypatch.setattr(spill_files, "unlink_file", lambda path: (unlink_file(path), removed.set()))
    monkeypatch.setattr(services, "THREAD_RETRY_S", 0.001)
    with monkeypatch.context() as patch:
        patch.setattr(trio._threads, "start_thread_soon", no_thread)
        files.unlink((2,))
        for job in (Job(3, 0, SIZE), read):
            files.submit(job)
            (failed,) = done(files)
            assert failed.job == job and "pids.max" in failed.error and not failed.damaged and not failed.disk_full
    files.submit(Job(3, 0, SIZE))
    files.submit(read)
    assert {(each.job.number, each.error) for each in done(files, 2)} == {(3, ""), (4, "")}
    assert removed.wait(LIMIT_S)
    assert sorted(os.listdir(os.path.dirname(files.path(0)))) == ["1", "3"]


def test_a_stop_interrupts_a_write(files: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    writing = threading.Event()
    real = write_file

    def write(path: str, view: memoryview, is_stopped: Any) -> int:
        def look() -> bool:
            writing.set()
            while not is_stopped():
                pass
            return True

        return real(path, view, look)

    monkeypatch.setattr(spill_files, "write_file", write)
    files.submit(Job(1, 0, SIZE))
    files.submit(Job(2, 0, SIZE))
    assert writing.wait(LIMIT_S)
    files.thread.close()
    assert not os.listdir(tmp_path / "spill")


# --- where they lie ---------------------------------------------------------------------------------------------------


def test_files_elsewhere_go_with_the_session(tmp_path: Path, data: memoryview) -> None:
    disk = tmp_path / "disk"
    folder = str(tmp_path / "session")
    disk.mkdir()
    os.mkdir(folder)
    folders.spill_elsewhere(folder, str(disk))
    checksum = write_file(os.path.join(folder, "spill", "1"), [data], never)
    (target,) = disk.iterdir()
    assert os.listdir(target) == ["1"]
    read_file(os.path.join(folder, "spill", "1"), checksum, memoryview(bytearray(SIZE)))
    folders.clean_session(folder)
    assert not list(disk.iterdir())
    assert not os.path.lexists(os.path.join(folder, "spill"))
    # A link that is not of our making loses nothing but itself.
    (disk / "mine").mkdir()
    os.symlink(disk / "mine", os.path.join(folder, "spill"))
    folders.clean_session(folder)
    assert (disk / "mine").is_dir()
    with pytest.raises(folders.SessionError, match="cannot spill objects to .*FTRAY_SPILL_DIRECTORY"):
        folders.spill_elsewhere(folder, str(tmp_path / "nowhere"))
