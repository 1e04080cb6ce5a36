"""The locks by which views of the arena outlive their pins."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator

import pytest

from ftray.base.serialization.memory import private_view
from ftray.store import arena_locks
from ftray.store.arena import Arena
from ftray.store.arena_locks import find_lock, presence_range, unlocked_ranges

pytestmark = [pytest.mark.python_build, pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")]

P = 4096
WORKER = b"w" * 16


@pytest.fixture
def node() -> Iterator[Arena]:
    arena = Arena.create(16 * P)
    arena.write_view(0, 16 * P)[:] = b"\1" * (16 * P)
    yield arena
    arena.close()


@pytest.fixture(params=["one map for all objects", "a map for each"])
def client(node: Arena, request: pytest.FixtureRequest) -> Iterator[Arena]:
    arena = Arena(os.dup(node.fd), node.size_bytes)
    arena.enter(WORKER)
    if request.param == "a map for each":
        arena.shared_bytes_max = 0
    yield arena
    arena.close()


def locked_pages(node: Arena) -> list[int]:
    return [page for page in range(16) if find_lock(node.fd, page * P, page * P + P)]


def is_present(node: Arena) -> bool:
    return find_lock(node.fd, *presence_range(WORKER, os.getpid())) is not None


def view_of(arena: Arena, page: int, size: int = 10) -> memoryview:
    return arena.read_view(page * P, size, lambda: None)


def refuse(*args: object) -> None:
    raise OSError(errno.EMFILE, "too many open files")


def test_leaving_replaces_the_presence_with_locks_that_end_with_their_views(node: Arena, client: Arena) -> None:
    part = view_of(client, 1, P + 1)[5:]
    private = private_view(view_of(client, 7))
    view_of(client, 9)
    assert is_present(node) and locked_pages(node) == []
    client.close()
    assert not is_present(node) and locked_pages(node) == [1, 2, 7]
    del part
    assert locked_pages(node) == [7]
    del private
    assert locked_pages(node) == []


def test_a_child_locks_only_the_views_that_it_has(node: Arena, client: Arena) -> None:
    views = {page: view_of(client, page) for page in (1, 3)}
    ready, is_ready = os.pipe()
    wait, go = os.pipe()
    if not (child := os.fork()):
        del views[3]
        os.dup2(wait, 0)
        os.closerange(3, 1 << 16)  # as a daemon does
        os.read(0, 1)
        os._exit(0)
    try:
        os.close(is_ready)
        os.read(ready, 1)
        views = {5: view_of(client, 5)}
        client.close()
        views.clear()
        assert not is_present(node) and locked_pages(node) == [1]
    finally:
        for fd in (ready, wait, go):
            os.close(fd)
        os.waitpid(child, 0)
    assert locked_pages(node) == []


def test_many_views_share_locks_with_their_neighbours(
    node: Arena, client: Arena, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(arena_locks, "LOCKS_MAX", 3)
    views = [view_of(client, page) for page in (0, 2, 4, 6)]
    client.leave()
    assert locked_pages(node) == [0, 2, 4, 6]
    del views[:3]
    assert locked_pages(node) == [4, 6]


def test_views_that_cannot_be_locked_keep_their_pins_and_the_presence(
    node: Arena, client: Arena, monkeypatch: pytest.MonkeyPatch
) -> None:
    released = []
    view = client.read_view(0, 10, lambda: released.append(True))
    monkeypatch.setattr(arena_locks, "FileLock", refuse)
    client.leave()
    assert is_present(node)
    del view
    assert not released and not is_present(node)


def test_a_process_without_locks_reads_copies(node: Arena, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("ftray.store.arena.FileLock", refuse)
    node.enter(WORKER)
    view = view_of(node, 0, 1)
    node.write_view(0, 1)[:] = b"\7"
    assert view == b"\1"


def test_a_node_that_ends_frees_only_what_nobody_may_use(node: Arena, client: Arena) -> None:
    view = view_of(client, 3, P + 1)
    node.discard_unlocked()
    assert os.fstat(node.fd).st_blocks * 512 == 16 * P
    client.close()
    assert sorted(unlocked_ranges(node.fd, 16 * P)) == [(0, 3 * P), (5 * P, 16 * P)]
    node.discard_unlocked()
    assert os.fstat(node.fd).st_blocks * 512 == 2 * P
    assert view == b"\1" * (P + 1)
