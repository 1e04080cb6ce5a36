"""The session that the tests of a module share, and the check that it leaves nothing behind.

A module may say what its session offers with `SESSION = {...}` (arguments of `init`). Nodes, commands and drivers start
as forks of preloaded interpreters (`support/forked_starts.py`), except in tests with the marker `cold_starts`.
"""

from __future__ import annotations

import functools
import subprocess
import tempfile
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from support import clients, forked_starts, preloading
from support.processes import MARK, check_drained, kill_marked, marked, session_leftovers, shm_files, wait_for_none
from support.release_cluster import extract

import ftray
from ftray.raylet.session.launcher import NodeProcess


@pytest.fixture(scope="session", autouse=True)
def _start_servers() -> Iterator[None]:
    with tempfile.TemporaryDirectory(prefix="forks-", dir="/tmp") as folder, forked_starts.servers(folder):
        yield


def pytest_collection_modifyitems(items: list[pytest.Function]) -> None:
    if clients.REPLACES_SESSIONS:
        items[:] = filter(clients.suits_a_client, items)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_setup(item: pytest.Item) -> Iterator[None]:
    """A hook instead of a fixture, so that it also covers the fixtures that a module shares."""
    if not item.get_closest_marker("cold_starts"):
        subprocess.Popen = forked_starts.ForkingPopen
    return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown() -> Iterator[None]:
    try:
        return (yield)
    finally:
        subprocess.Popen = forked_starts.Popen


@pytest.fixture(scope="session")
def release_at(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], Path]:
    """Maps a commit to a directory with that release. Tests share it, so that its modules are compiled only once."""
    return functools.cache(lambda commit: extract(commit, tmp_path_factory.mktemp(f"release-{commit}-")))


@pytest.fixture(scope="module")
def session(request: pytest.FixtureRequest) -> Iterator[Any]:
    """A node with two CPUs; afterwards nothing of it may be left, neither held nor running nor on disk."""
    if clients.REPLACES_SESSIONS:
        yield from clients.session_of_module(request)
        return
    mark = uuid.uuid4().hex
    before = shm_files()
    begin = NodeProcess.begin
    entry = preloading.entry_for(request.module)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(MARK, mark)
        patch.setattr(NodeProcess, "begin", lambda node, spec: begin(node, {**spec, "worker_entry": entry}))
        started = ftray.init(**getattr(request.module, "SESSION", {"num_cpus": 2}))
    failed_before = request.session.testsfailed
    try:
        yield started
        # A failed test's traceback keeps its variables.
        if request.session.testsfailed == failed_before:
            check_drained()
    finally:
        ftray.shutdown()
        try:
            wait_for_none(lambda: marked(mark), 2.0, "processes of the session")
            wait_for_none(lambda: session_leftovers(started.session_dir), 2.0, "in the session folder")
            assert not {name for name in shm_files() - before if "ftray" in name}
        finally:
            kill_marked(mark)
