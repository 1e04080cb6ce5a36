"""A blocked task releases its CPU while the awaited objects are being computed, but not while it reads ready ones."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.processes import wait_for_file

import ftray
from ftray.util import as_completed

# Without patience every wait would lend that may.
SESSION = {"num_cpus": 1, "object_store_memory": 32 << 20, "_system_config": {"block_notice_ms": 0}}
pytestmark = pytest.mark.usefixtures("session")


@contextmanager
def cpu_releases(gate: Path | None = None) -> Iterator[list[int]]:
    """In a task: a list that grows whenever its CPU is released. The file `gate` is then created too."""
    from ftray.features.current_core import get_core

    execution: Any = get_core().execution
    release = execution.cpu.release
    times: list[int] = []

    def counted(*awaited: Any) -> None:
        times.append(1)
        if gate is not None:
            gate.touch()
        release(*awaited)

    execution.cpu.release = counted
    try:
        yield times
    finally:
        del execution.cpu.release


@ftray.remote
def after(gate: Path, value: int) -> int:
    wait_for_file(gate, 60.0)
    return value


@ftray.remote(num_cpus=0)
class Owner:
    def put(self, count: int) -> list[Any]:
        return [ftray.put(i) for i in range(count)]

    def pending(self, gate: Path) -> list[Any]:
        return [after.options(num_cpus=0).remote(gate, 7)]


READS: dict[str, Callable[[list[Any]], Any]] = {
    "get": lambda refs: len(ftray.get(refs)),
    "wait": lambda refs: len(ftray.wait(refs, num_returns=len(refs))[0]),
    "as_completed": lambda refs: len(list(as_completed(refs))),
}


@pytest.mark.parametrize("how", READS)
def test_reading_ready_objects_keeps_the_cpu(how: str) -> None:
    read = READS[how]

    @ftray.remote
    def consume(refs: list[Any]) -> tuple[int, int]:
        with cpu_releases() as times:
            return read(refs), len(times)

    owner = Owner.remote()
    refs = [ftray.put(np.zeros(110_000, np.uint8)) for _ in range(400)]  # more than the store has room for
    refs += [ftray.put(i) for i in range(600)] + ftray.get(owner.put.remote(500))
    assert ftray.get(consume.remote(refs), timeout=50) == (1500, 0)


@pytest.mark.parametrize("how", READS)
def test_waiting_for_unfinished_objects_releases_the_cpu(how: str, tmp_path: Path) -> None:
    read = READS[how]
    gates = [tmp_path / name for name in ("own", "driver's", "other's")]

    @ftray.remote
    def consume(gate: Path, refs: list[Any]) -> int:
        with cpu_releases(gate):
            return read(refs or [after.remote(gate, 1)])

    owner = Owner.remote()
    pending = [after.options(num_cpus=0).remote(gates[1], 2), ftray.put(1)]
    others = ftray.get(owner.pending.remote(gates[2]))
    refs = [consume.remote(gate, refs) for gate, refs in zip(gates, ([], pending, others), strict=True)]
    assert ftray.get(refs, timeout=50) == [1, 2, 1]
