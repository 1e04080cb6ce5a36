"""Programs that keep or send files: checkpoints, and the upload of a project."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import ftray
from benchmarks.checks import check
from benchmarks.growth.meter import Run
from benchmarks.growth.rows import CLIENT

FOLDERS = 10


def write_files(count: int) -> list[Path]:
    """Writes files, each with its number, into the subfolders of a new folder."""
    root = Path(tempfile.mkdtemp())
    paths = [root / f"part{i % FOLDERS}" / f"{i}.txt" for i in range(count)]
    for i, path in enumerate(paths):
        path.parent.mkdir(exist_ok=True)
        path.write_text(str(i))
    return paths


def _first_and_resumed(run: Run, program: Callable[[], object], expected: object) -> None:
    """Measures two jobs with one checkpoint directory, the second of which reuses the results of the first."""
    folder = tempfile.mkdtemp()
    values = []
    with run.measured():
        for _ in range(2):
            ftray.shutdown()
            ftray.init(run.cluster.address, checkpoint_dir=folder)
            values.append(program())
    check("values", values, [expected, expected])


def checkpointed_tasks(run: Run, size: int) -> None:
    echo: Any = ftray.remote(checkpoint=True)(lambda value: value)
    _first_and_resumed(run, lambda: ftray.get([echo.remote(i) for i in range(size)]), list(range(size)))


def checkpointed_chain(run: Run, size: int) -> None:
    step: Any = ftray.remote(checkpoint=True)(lambda value: value + 1)

    def program() -> Any:
        ref = step.remote(0)
        for _ in range(size - 1):
            ref = step.remote(ref)
        return ftray.get(ref)

    _first_and_resumed(run, program, size)


def checkpointed_methods(run: Run, size: int) -> None:
    class Model:
        @ftray.method(checkpoint=True)
        def predict(self, value: int) -> int:
            return value

    def program() -> Any:
        model: Any = ftray.remote(Model).remote()
        return ftray.get([model.predict.remote(i) for i in range(size)])

    _first_and_resumed(run, program, list(range(size)))


def checkpointed_reads(run: Run, size: int, calls: int | None = None) -> None:
    """The files are read by so many calls, or each by a call of its own."""
    paths = write_files(size)
    count = calls or size
    read: Any = ftray.remote(checkpoint=True)(lambda batch: sum(int(path.read_text()) for path in batch))
    _first_and_resumed(
        run, lambda: sum(ftray.get([read.remote(paths[i::count]) for i in range(count)])), sum(range(size))
    )


def upload(run: Run, size: int) -> None:
    root = write_files(size)[0].parents[1]
    address = f"ftray://{run.cluster.address}" if run.interface == CLIENT.label else run.cluster.address
    count_files: Any = ftray.remote(lambda: sum(len(files) for _, _, files in os.walk(".", followlinks=True)))
    ftray.shutdown()
    with run.measured():
        ftray.init(address, runtime_env={"working_dir": str(root)})
        count = ftray.get(count_files.remote())
    check("files", count, size)
