"""Workers that a library server has forked behave like fresh ones, which import the libraries themselves.

Each library's computation runs 200 times with preloading and 200 times without. Each forked run has a new worker. A
fresh import takes seconds, so the fresh runs are spread over four new workers. So are both sides' runs of a library
that is never preloaded. `PRELOADING_RUNS=8` lowers the count for a quick check.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Any

import pytest
from external.libraries.preload_computations import (
    COMPANIONS,
    COMPUTATIONS,
    CONFIGURED_MODULES,
    POOL_MODULES,
    RANDOM_MODULES,
    THREADS,
    Dice,
    Outcome,
    compute,
    configuration,
    preloaded_among,
    thread_counts,
)

import ftray
from ftray.base.preload.libraries import PRELOADED, UNSAFE
from ftray.runtime_env import THREAD_VARIABLES

RUNS = int(os.environ.get("PRELOADING_RUNS", "200"))
FRESH_WORKERS = min(4, RUNS)
ACTORS = 8


@pytest.fixture(autouse=True)
def _no_thread_variables(monkeypatch: pytest.MonkeyPatch) -> None:
    """They would take precedence over `num_cpus`."""
    for name in THREAD_VARIABLES:
        monkeypatch.delenv(name, raising=False)


@contextmanager
def session(**options: Any) -> Iterator[None]:
    ftray.init(num_cpus=THREADS, **options)
    try:
        yield
    finally:
        ftray.shutdown()


def forked_session(modules: list[str]) -> AbstractContextManager[None]:
    return session(runtime_env={"preload": modules})


def fresh_session() -> AbstractContextManager[None]:
    return session(_system_config={"preload_libraries": False})


def in_new_worker(function: Any, num_cpus: int = THREADS) -> Any:
    """A retry would hide a worker that crashes."""
    return ftray.remote(num_cpus=num_cpus, max_calls=1, max_retries=0)(function)


def outcomes_of(library: str, workers: int) -> list[Outcome]:
    task = in_new_worker(compute)
    shares = ftray.get([task.remote(library, len(range(first, RUNS, workers))) for first in range(workers)])
    outcomes = [outcome for share in shares for outcome in share]
    assert len(outcomes) == RUNS
    assert len({outcome.pid for outcome in outcomes}) == workers
    return outcomes


def test_each_preloaded_library_has_a_computation() -> None:
    covered = COMPUTATIONS.keys() | {name.partition(".")[0] for name in COMPANIONS}
    assert PRELOADED.keys() <= covered <= PRELOADED.keys() | UNSAFE.keys()


@pytest.mark.parametrize("library", COMPUTATIONS)
def test_forked_workers_compute_what_fresh_ones_do(library: str) -> None:
    with fresh_session():
        fresh = outcomes_of(library, FRESH_WORKERS)
    assert not any(outcome.preloaded for outcome in fresh)
    assert len({outcome.digest for outcome in fresh}) == 1, "the computation is not deterministic"

    others = ["numpy", "pandas"] if library in UNSAFE else []
    with forked_session([*others, *COMPUTATIONS[library].modules]):
        if others:
            assert ftray.get(in_new_worker(preloaded_among).remote(others)) == others
        forked = outcomes_of(library, FRESH_WORKERS if library in UNSAFE else RUNS)
    assert {outcome.digest for outcome in forked} == {fresh[0].digest}
    assert Counter(outcome.preloaded for outcome in forked) == {library in PRELOADED: RUNS}


def test_unseeded_random_numbers_differ_in_each_forked_actor() -> None:
    with forked_session(RANDOM_MODULES):
        dice = ftray.remote(num_cpus=0)(Dice)
        actors = [dice.remote() for _ in range(ACTORS)]
        throws = ftray.get([actor.throw.remote() for actor in actors])
        assert ftray.get([actor.preloaded.remote() for actor in actors]) == [RANDOM_MODULES] * ACTORS
    distinct = {source: len({throw[source] for throw in throws}) for source in throws[0]}
    assert distinct == dict.fromkeys(distinct, ACTORS)


def test_thread_pools_of_forked_workers_have_the_sizes_of_fresh_ones() -> None:
    def by_num_cpus(preloaded: list[str], *order: int) -> list[dict[str, int]]:
        answers = [ftray.get(in_new_worker(thread_counts, num_cpus).remote()) for num_cpus in order]
        assert [modules for modules, _ in answers] == [preloaded] * len(order)
        return [counts for _, counts in answers]

    with fresh_session():
        one, two = by_num_cpus([], 1, 2)
    assert (one["pyarrow.cpu_count"], two["pyarrow.cpu_count"]) == (1, 2)
    with forked_session(POOL_MODULES):
        assert by_num_cpus(POOL_MODULES, 1, 2, 1) == [one, two, one]


def test_forked_workers_follow_the_variables_and_configuration_files_that_fresh_ones_do(tmp_path: Path) -> None:
    def configured(number: int) -> tuple[list[str], list[Any]]:
        folder = tmp_path / str(number)
        folder.mkdir(exist_ok=True)
        (folder / "matplotlibrc").write_text(f"figure.dpi: {number}")
        (folder / "fsspec.ini").write_text(f"[dir]\npath = {number}")
        variables = {"SKLEARN_WORKING_MEMORY": str(number), "TQDM_NCOLS": str(number), "FSSPEC_CONFIG_DIR": "."}
        environment = {"working_dir": str(folder), "env_vars": variables}
        return ftray.get(in_new_worker(configuration).options(runtime_env=environment).remote())

    with fresh_session():
        fresh = {number: configured(number)[1] for number in (50, 70)}
    assert all(first != second for first, second in zip(*fresh.values()))
    with forked_session(CONFIGURED_MODULES):
        for number in fresh:
            assert configured(number) == (CONFIGURED_MODULES, fresh[number])
        for number in fresh:  # By now the node has learned of further imports.
            assert configured(number)[1] == fresh[number]


LOOKS_FOR_FILES = """
import importlib, os, sys

def note(path):
    if isinstance(path, str | os.PathLike) and os.path.abspath(path).startswith(os.getcwd() + "/"):
        print(path)

real_stat = os.stat
os.stat = lambda path, **options: note(path) or real_stat(path, **options)
sys.addaudithook(lambda event, arguments: event in ("open", "os.listdir", "os.scandir") and note(arguments[0]))
for name in sys.argv[1:]:
    importlib.import_module(name)
"""


def test_no_vetted_library_looks_for_a_file_in_the_working_or_home_directory(tmp_path: Path) -> None:
    def looked_for(*modules: str) -> set[str]:
        command = [sys.executable, "-P", "-c", LOOKS_FOR_FILES, *modules]
        paths = subprocess.check_output(command, cwd=tmp_path, env={"HOME": str(tmp_path)}, text=True).splitlines()
        return {path for path in paths if not path.endswith((".py", ">"))}  # `inspect` looks for source files.

    assert looked_for("matplotlib") and looked_for("fsspec")
    vetted = [name for each in COMPUTATIONS.values() for name in each.modules if name not in UNSAFE]
    assert looked_for(*vetted) <= {"odr"}  # scipy means its own subpackage, and only lists that if the path exists.
